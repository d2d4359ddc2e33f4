"""The server object of `GET /1.0` and the machine behind it, from real facts (docs/rest-api.md 4, 15).

Owns what is read once (kernel, distribution) and what is put together per request; called by server_routes.py.
Must never claim a feature that this release or this machine doesn't have.
"""

from __future__ import annotations

import asyncio
import os
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec import Struct

from incus_actors import lazy
from incus_actors.identity import Identity
from incus_actors.model import architectures
from incus_actors.model.api_extensions import API_EXTENSIONS
from incus_actors.model.caller import Caller
from incus_actors.model.config_values import is_wildcard, split_address
from incus_actors.model.server import Environment, Server, ServerUntrusted, StorageDriverInfo
from incus_actors.security.certificates import KeyPair
from incus_actors.services.server import trust_password
from incus_actors.services.server.config import ServerConfigService
from incus_actors.state.queries.storage import drivers
from incus_actors.state.reader import Reader

with lazy.imports():
    from incus_actors.services.networks import interfaces
    from incus_actors.services.server.resources import read_resources

#: The release of Incus whose API this is: clients and scripts compare it.
COMPATIBLE_VERSION: Final = "6.0.4"

_RESOURCES_S: Final = 10.0  #: hardware doesn't change faster, and reading it all takes milliseconds

#: Features of the kernel by the version that brought them (Incus probes; all of these are unconditional since then).
_KERNEL_FEATURES: Final = {
    "idmapped_mounts": (5, 12),
    "netnsid_getifaddrs": (4, 20),
    "seccomp_listener": (5, 0),
    "seccomp_listener_continue": (5, 5),
    "uevent_injection": (4, 17),
    "unpriv_binfmt": (6, 7),
    "unpriv_fscaps": (4, 14),
}


class Driver(Protocol):
    """What a driver of instances or storage says of itself (drivers.base.DriverInfo)."""

    @property
    def name(self) -> str: ...  # noqa: D102
    @property
    def version(self) -> str: ...  # noqa: D102
    @property
    def features(self) -> Mapping[str, bool]: ...  # noqa: D102


class SystemFacts(Struct, frozen=True):
    """What doesn't change while the daemon runs."""

    kernel: str
    kernel_version: str
    architecture: str
    architectures: tuple[str, ...]
    os_name: str
    os_version: str
    features: Mapping[str, str]


@cache
def system_facts() -> SystemFacts:
    """Return the facts of this machine."""
    uname = os.uname()
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        release = {}
    numbers = tuple(int(part) for part in uname.release.split("-")[0].split(".")[:2] if part.isdigit())
    return SystemFacts(
        kernel=uname.sysname,
        kernel_version=uname.release,
        architecture=architectures.native(),
        architectures=tuple(architectures.supported()),
        os_name=release.get("NAME", ""),
        os_version=release.get("VERSION_ID", ""),
        features={name: str(numbers >= since).lower() for name, since in _KERNEL_FEATURES.items()},
    )


class ServerInfoService:
    """`certificate` gives the pair that the HTTPS listeners show."""

    def __init__(
        self,
        *,
        config: ServerConfigService,
        database: Reader,
        identity: Identity,
        certificate: Callable[[], KeyPair],
        instance_driver: Callable[[], Driver],
        storage_drivers: Callable[[], Mapping[str, Driver]],
        firewall: str = "none",
    ) -> None:
        self._config = config
        self._database = database
        self._identity = identity
        self._certificate = certificate
        self._instance_driver = instance_driver
        self._storage_drivers = storage_drivers
        self._firewall = firewall
        self._pair: tuple[bool, int, KeyPair] | None = None
        self._shown: tuple[object, Environment] | None = None  #: the last one, behind all that it was made of
        self._resources: tuple[float, dict[str, Any]] | None = None
        self._reading = asyncio.Lock()

    # -- GET /1.0 -----------------------------------------------------------------------------------------------------

    async def shown_to(self, caller: Caller, project: str) -> Server | ServerUntrusted:
        """Return what a caller may know of this server: a stranger little, who is limited to projects no configuration. Raises OSError."""
        if not caller.trusted or caller.metrics_only:
            return self.untrusted()
        await self.look()
        user, method = caller.username or caller.fingerprint or "", "unix" if caller.protocol == "unix" else "tls"
        server = self.server(user=user, method=method, project=project, stands_for=caller.detoured)
        if caller.limited:
            server.config = {}
        return server

    def untrusted(self) -> ServerUntrusted:
        """Return what a stranger sees."""
        by_password = self._config.configured(trust_password.KEY)
        methods = ("tls", "password") if by_password else ("tls",)
        return ServerUntrusted(api_extensions=API_EXTENSIONS, auth_methods=methods)

    def server(self, *, user: str, method: str, project: str = "default", stands_for: int = 0) -> Server:
        """Return what a trusted caller sees; `method` is unix or tls. `stands_for`: we say who we are, but the configuration, and with it
        the ETag, is that of this member, which was asked and is cut off."""
        config = self._config.effective()
        return Server(
            config=self._config.effective(stands_for) if stands_for else config,
            api_extensions=API_EXTENSIONS,
            auth_user_name=user,
            auth_user_method=method,
            environment=self._environment(project, self._addresses(config.get("core.https_address", ""))),
        )

    async def look(self) -> None:
        """Ask the kernel for our addresses, if the configuration doesn't say them: whoever calls `server` or `addresses` right after this
        doesn't wait for it. Raises OSError."""
        configured = self._config.configured("core.https_address")
        if configured and is_wildcard(split_address(configured)[0]):
            await interfaces.look(only_addresses=True)

    def addresses(self) -> list[str]:
        """Return host:port of every address at which clients reach this server."""
        return self._addresses(self._config.configured("core.https_address"))

    @staticmethod
    def _addresses(configured: str) -> list[str]:
        if not configured:
            return []
        host, port = split_address(configured)
        if not is_wildcard(host):
            return [_joined(host, port)]
        only_v4 = host == "0.0.0.0"  # noqa: S104  # compared, not bound
        return [_joined(found, port) for found in interfaces.global_addresses() if not (only_v4 and ":" in found)]

    def certificate(self) -> KeyPair:
        """Return the pair that our listeners show; read again only when the file has changed."""
        clustered = self._identity.clustered
        if self._pair is not None and self._pair[0] == clustered:
            _, modified_ns, pair = self._pair
            if _modified_ns(pair.certificate_path) == modified_ns:
                return pair
        pair = self._certificate()
        self._pair = (clustered, _modified_ns(pair.certificate_path), pair)
        return pair

    def _environment(self, project: str, addresses: list[str]) -> Environment:
        """Every command of a client asks first for this, and it hardly ever changes."""
        given = project, addresses, self.certificate(), self._instance_driver(), drivers(self._database)
        key = given, self._identity.clustered, self._identity.server_name, self._storage_drivers()
        if self._shown is None or self._shown[0] != key:
            self._shown = key, self._made_of(*given)
        return self._shown[1]

    def _made_of(
        self, project: str, addresses: list[str], pair: KeyPair, driver: Driver, used: Sequence[str]
    ) -> Environment:
        facts = system_facts()
        return Environment(
            addresses=addresses,
            architectures=list(facts.architectures),
            certificate=pair.certificate_pem,
            certificate_fingerprint=pair.fingerprint,
            driver=driver.name,
            driver_version=driver.version,
            firewall=self._firewall,
            kernel=facts.kernel,
            kernel_architecture=facts.architecture,
            kernel_features=dict(facts.features),
            kernel_version=facts.kernel_version,
            lxc_features={name: str(there).lower() for name, there in sorted(driver.features.items())},
            os_name=facts.os_name,
            os_version=facts.os_version,
            project=project,
            server="incus",
            server_clustered=self._identity.clustered,
            server_event_mode="full-mesh",
            server_name=self._identity.server_name,
            server_pid=os.getpid(),
            server_version=COMPATIBLE_VERSION,
            storage=" | ".join(used),
            storage_version=" | ".join(
                self._storage_drivers()[name].version for name in used if name in self._storage_drivers()
            ),
            storage_supported_drivers=[
                StorageDriverInfo(name=name, version=found.version)
                for name, found in sorted(self._storage_drivers().items())
            ],
        )

    # -- GET /1.0/resources ---------------------------------------------------------------------------------------------

    async def resources(self) -> dict[str, Any]:
        """Return the machine's hardware; at most ten seconds old."""
        async with self._reading:
            now = time.monotonic()
            if self._resources is None or self._resources[0] < now - _RESOURCES_S:
                found = await asyncio.to_thread(read_resources)
                self._resources = (now, found)
            return self._resources[1]


def _joined(host: str, port: str) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _modified_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0
