"""Events: who hears them here (hub), how they reach the other members (relay), and lines of the log as events."""
