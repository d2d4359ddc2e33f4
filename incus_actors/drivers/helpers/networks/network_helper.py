"""Changes the network interfaces of this machine through netlink (pyroute2), one request after the other.

Owns which operations there are: network_links.py, network_bridges.py and network_nics.py do them. Started by
drivers/networks/network_helper.py and kept for a while (pyroute2 takes 0.2 s and 20 MB to load, which the daemon shall not pay);
ends when the daemon closes its socket. Must hold no state: every request says what shall be.
"""

from __future__ import annotations

import json
import os
import sys
import types
from collections.abc import Callable

sys.path.insert(0, os.path.dirname(os.path.dirname(__file__)))  # noqa: PTH120
sys.path.insert(0, os.path.dirname(__file__))  # noqa: PTH120
from conversation import receive, send  # type: ignore[import-not-found]
from network_bridges import Bridges  # type: ignore[import-not-found]
from network_links import Answer, Links, Refused, Request  # type: ignore[import-not-found]
from network_nics import Nics  # type: ignore[import-not-found]
from network_routed import Routed  # type: ignore[import-not-found]


def handle(operations: dict[str, Callable[[Request], Answer]], message: dict[str, str]) -> dict[str, str]:
    """Do one request; an error is an answer."""
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        return {"answer": json.dumps(operations[message["call"]](json.loads(message["data"])))}
    except Refused as refused:
        return {"error": str(refused)}
    except NetlinkError as error:
        return {"error": f"{message['call']}: {error.args[1] if len(error.args) > 1 else error}"}
    except (OSError, KeyError, ValueError, TypeError) as error:
        return {"error": f"{message['call']}: {type(error).__name__}: {error}"}


def main() -> None:
    """Run `<directory of site-packages> <socket>`."""
    directory, number = sys.argv[1:3]
    sys.path.append(directory)
    control = int(number)
    os.set_inheritable(control, False)
    # The package's own __init__ imports all that there is of it, which takes twice as long as the one module needed here.
    package = types.ModuleType("pyroute2")
    package.__path__ = [f"{directory}/pyroute2"]
    sys.modules["pyroute2"] = package
    from pyroute2.iproute.linux import IPRoute

    with IPRoute() as ip:
        links = Links(ip)
        bridges, nics, routed = Bridges(links), Nics(links), Routed(links)
        operations = {
            operation.__name__: operation
            for operation in (
                *(links.owned, links.exists, links.link_facts, links.vlan_up, links.link_down),
                *(bridges.bridge_up, bridges.bridge_down),
                *(routed.nic_connect, routed.nic_disconnect, routed.nic_address),
                *(
                    nics.nic_pair,
                    nics.nic_tap,
                    nics.nic_ifb,
                    nics.nic_add,
                    nics.nic_remove,
                    nics.nic_tune,
                    nics.nic_unroute,
                    nics.link_restore,
                ),
            )
        }
        while message := dict(receive(control)):
            send(control, **handle(operations, message))


if __name__ == "__main__":
    main()
