"""What NetworkActor and its children understand.

Owns the messages; those that travel between members are registered.
"""

from __future__ import annotations

import msgspec

from incus_actors.actors.runtime.messages import remote_message
from incus_actors.drivers.networks.bridge import NetworkSpec
from incus_actors.state.queries.instances import InstanceRecord

NETWORKS_PATH = "networks"


@remote_message("networks.apply")
class ApplyNetwork(msgspec.Struct, frozen=True, array_like=True):
    """Make one network here what its rows say, now. Answer: None; raises what went wrong."""

    name: str


@remote_message("networks.leases")
class CollectLeases(msgspec.Struct, frozen=True, array_like=True):
    """Answer: a list of [address, MAC address, host name] that DHCP of this member has given out."""

    name: str


class Converge(msgspec.Struct, frozen=True):
    """Make all networks of this member what their rows say. Answer: None, when it is done; raises the first failure."""


class NicsReady(msgspec.Struct, frozen=True):
    """An instance of this member is about to start or to get a nic: its networks must work, DHCP must know it.

    `record`: the instance as it will be.
    """

    record: InstanceRecord


class Serve(msgspec.Struct, frozen=True):
    """To a DnsmasqActor: have DHCP and DNS as this network wants them. Answer: None; raises DriverError."""

    spec: NetworkSpec


class Contested(msgspec.Struct, frozen=True):
    """To a DnsmasqActor from itself: somebody had a lease of another's static address; look whether he still has."""


class Ended(msgspec.Struct, frozen=True):
    """To a DnsmasqActor: this process has ended by itself, or (0) could not be started."""

    pid: int
