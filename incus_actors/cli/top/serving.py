"""`incus-actors top` in a browser, for whoever has the address and nobody else.

Owns who may open the page and its websocket; textual-serve does the rest. Every user of this machine reaches a port of it, and so does every
page that a browser here has open: must never answer a request without the secret, nor one that another page has made.
"""

from __future__ import annotations

import hmac
import ipaddress
import logging
import secrets
from typing import Final
from urllib.parse import urlsplit

import click
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from textual_serve.server import Server

#: textual's page asks Google for a font: whoever answers that could see and change what is here, and without the internet it waits for it
_ONLY_OURS: Final = "default-src 'self' data: blob:; script-src 'self' 'unsafe-inline'; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"
#: Or no key does anything before the first click
_FOCUS: Final = '<script>setInterval(() => document.querySelector(".xterm-helper-textarea")?.focus(), 500)</script>'


class GuardedServer(Server):
    """Everything lies below `/SECRET/`, a new one with each start."""

    def __init__(self, command: str, host: str, port: int) -> None:
        super().__init__(command, host=host, port=port, title="incus-actors top")
        self.secret = secrets.token_urlsafe(24)

    @property
    def address(self) -> str:
        """What to open."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"http://{host}:{self.port}/{self.secret}/"

    async def _make_app(self) -> web.Application:
        guarded = web.Application(middlewares=[self._guard()])
        guarded.add_subapp(f"/{self.secret}", await super()._make_app())
        return guarded

    def _guard(self) -> Middleware:
        @web.middleware
        async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
            given = f"{request.path}/".split("/", 2)[1]
            if not hmac.compare_digest(given.encode(errors="replace"), self.secret.encode()):
                raise web.HTTPForbidden(
                    text="The address has a secret part: `incus-actors top --serve` has printed it.\n"
                )
            if not self._is_ours(request.host):
                raise web.HTTPForbidden(text="Not by this name.\n")
            if request.headers.get("Origin", f"http://{request.host}") != f"http://{request.host}":
                raise web.HTTPForbidden(text="Not from another page.\n")
            return await handler(request)

        return guard

    def _is_ours(self, host: str) -> bool:
        """Return whether a request asked for this server: a name of somebody else may point at us for the moment."""
        try:
            name = urlsplit(f"//{host}").hostname or ""
        except ValueError:
            return False
        if name in ("localhost", self.host.lower()):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True

    async def handle_index(self, request: web.Request) -> web.StreamResponse:
        """Answer with the page; what it loads has the name by which it was asked for itself."""
        self.public_url = f"http://{request.host}"
        answer = await super().handle_index(request)
        assert isinstance(answer, web.Response)
        answer.text = (answer.text or "").replace("</body>", f"{_FOCUS}</body>")
        answer.headers["Referrer-Policy"] = "no-referrer"
        answer.headers["Content-Security-Policy"] = _ONLY_OURS
        return answer

    def initialize_logging(self) -> None:
        """Log no requests: the secret is in their addresses."""
        logging.basicConfig(level=logging.WARNING)

    async def on_startup(self, _app: web.Application) -> None:
        """Tell where it is."""
        click.echo(f"{self.address}\nWhoever has this address can do what you can. Ctrl+C ends it.")
        if not self._stays_here():
            click.echo(
                "It is reached over the network, and not encrypted: an ssh tunnel to 127.0.0.1 would be.", err=True
            )

    def _stays_here(self) -> bool:
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"
