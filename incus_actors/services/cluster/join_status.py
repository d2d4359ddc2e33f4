"""Is this server still joining, or has the cluster given up on it? Both sides of that question.

Owns the question of a server whose join was never confirmed: removed from the configuration it gets no answer through the
log any more, and must hear from a member, by HTTPS, that there is nothing to wait for. services/cluster/join.py asks. Must never
say "given up" from a state that may be old: a member that is told so gives up its new database.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

import msgspec

from incus_actors.consensus.api import Consensus
from incus_actors.errors import ApiError
from incus_actors.model.cluster import JoinStatus, WithdrawRequest
from incus_actors.services.cluster.peer_client import PeerClient
from incus_actors.state.queries import certificates
from incus_actors.state.reader import Reader

log = logging.getLogger(__name__)

JOIN_STATUS_PATH: Final = "/internal/cluster/standing"
ASK_S: Final = 5.0


async def join_status(consensus: Consensus, database: Reader, member_id: int, fingerprint: str) -> JoinStatus:
    """Return whether the server with this certificate is, or is becoming, member `member_id`; linearizable.

    Who has no server certificate in the trust store hears "no", whatever it asks. Raises UnavailableError.
    """
    await consensus.read_barrier()
    return JoinStatus(known=certificates.is_member(database, fingerprint, member_id))


async def given_up(peers: PeerClient, members: Iterable[str], certificate_pem: str, member_id: int) -> bool:
    """Return True if a member says that the cluster knows us no more; False if one does, or nobody answers.

    `members`: their HTTPS addresses; `certificate_pem`: the certificate of the cluster.
    """
    for address in members:
        try:
            metadata = await peers.post(
                address,
                JOIN_STATUS_PATH,
                msgspec.to_builtins(WithdrawRequest(member_id=member_id)),
                certificate_pem=certificate_pem,
                timeout_s=ASK_S,
            )
            return not msgspec.convert(metadata, JoinStatus).known
        except (ApiError, msgspec.ValidationError) as error:
            log.info("asking %s whether this server is still joining: %s", address, error)
    return False
