"""One cluster in memory, under the real core: what the simulators and the interaction scripts share."""
