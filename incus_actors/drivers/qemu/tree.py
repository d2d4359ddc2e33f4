"""Elements of XML for libvirt, made of what callers give.

Owns that a text stays a text: what is given becomes an attribute or the text of an element, never XML itself. Used by
drivers/qemu/domain.py and disks.py, and by who changes a running machine.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from incus_actors.errors import BadRequestError

if TYPE_CHECKING:  # loaded with the first virtual machine
    from xml.etree.ElementTree import Element

LIVE: Final = 1  #: VIR_DOMAIN_AFFECT_LIVE
#: In XML 1.0, however it is written.
_ILLEGAL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def tag(name: str, /, *children: Element, text: str = "", **attributes: object) -> Element:
    """Return an element; an underscore at the end of an attribute's name is left out. Raises BadRequestError for what XML can't hold."""
    from xml.etree.ElementTree import Element

    element = Element(name, {key.rstrip("_"): _legal(str(value)) for key, value in attributes.items()})
    element.text = _legal(text)
    element.extend(children)
    return element


def written(element: Element) -> str:
    """Return an element as libvirt reads it."""
    from xml.etree.ElementTree import tostring

    return tostring(element, encoding="unicode")


def read(text: str) -> Element:
    """Return what libvirt itself has written; nothing else may come here."""
    from xml.etree.ElementTree import fromstring

    return fromstring(text)  # noqa: S314


def tree_of(domain: Any) -> Element:
    """Return what libvirt says that a machine is now. Called in a thread."""
    return read(domain.XMLDesc())


def devices_of(domain: Any, kind: str) -> list[Element]:
    """Return its devices of one kind. Called in a thread."""
    return list(tree_of(domain).iterfind(f"devices/{kind}"))


def _legal(text: str) -> str:
    """Return a text that XML can hold. Raises BadRequestError."""
    if found := _ILLEGAL.search(text):
        raise BadRequestError(f"Invalid character {found[0]!r} in the configuration of a virtual machine")
    return text
