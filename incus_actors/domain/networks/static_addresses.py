"""Who may have a lease of an address that is a nic's `ipv4.address`, on whichever member that nic is.

Each member has its own DHCP, and an instance can come to any of them: who had a lease of its address there got what was sent to it.
Owns these rules; asked by drivers/networks/bridge.py. Pure.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct


class StaticAddress(Struct, frozen=True):
    """`hwaddr`: "" until its instance has started, and of a profile; `trusted`: of a project that is not restricted."""

    address: str
    hwaddr: str
    trusted: bool


class StaticAddresses(Struct, frozen=True):
    """Those of one network in the whole cluster. `tenants`: the MAC addresses of restricted projects' nics on this member.

    `leases`: address → the MAC address that has it from DHCP here; `own`: address → those of this member whose `ipv4.address` it is.
    """

    addresses: tuple[StaticAddress, ...] = ()
    tenants: frozenset[str] = frozenset()

    def forfeited(self, leases: Mapping[str, str], own: Mapping[str, Collection[str]]) -> set[str]:
        """Return the addresses whose leases are to end: a tenant has them, and they are meant for somebody who can be trusted."""
        wanted = {one.address for one in self.addresses if one.trusted} & leases.keys()
        return {one for one in wanted if leases[one] in self.tenants and leases[one] not in own.get(one, ())}

    def waiting(self, leases: Mapping[str, str], own: Mapping[str, Collection[str]]) -> set[tuple[str, str]]:
        """Return (MAC address, address) of tenants who have come with an address that another has from DHCP: it is not taken from him."""
        wishes = ((hwaddr, address) for address, hwaddrs in own.items() for hwaddr in hwaddrs if hwaddr in self.tenants)
        return {(hwaddr, address) for hwaddr, address in wishes if leases.get(address, hwaddr) != hwaddr}

    def withheld(self, leases: Mapping[str, str], own: Mapping[str, Collection[str]]) -> list[str]:
        """Return the addresses that DHCP gives to nobody here. Who has one already keeps it, or a tenant could take away any."""
        forfeited = self.forfeited(leases, own)
        free = (one.address for one in self.addresses if leases.get(one.address, one.hwaddr) == one.hwaddr)
        return sorted({*free, *forfeited} - own.keys())
