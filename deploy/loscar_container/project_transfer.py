"""Sends the project to workers on nodes that share no disk with the server.

The transfer is as private as the run: it uses HTTPS with the certificate and the token of the join URL. The server's
container runs `python -m loscar_container.project_transfer PROJECT RUN_NAME HOST PORT`.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import ssl
import sys
import tempfile
import time
from base64 import urlsafe_b64decode
from http import HTTPStatus
from pathlib import Path
from typing import IO

import aiohttp
from aiohttp import web

from loscar_cli.tls.join_urls import load_join_url_issuer
from loscar_container.project import Project
from loscar_core.errors import AuthenticationError, ConnectError
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.join_url import JoinUrl

log = logging.getLogger("loscar")

RETRY_INTERVAL_S = 1.0
QUIET_RETRIES_S = 30.0
TIMEOUT = aiohttp.ClientTimeout(sock_connect=10, sock_read=300)
"""The server sends nothing while it packs the project."""

UNREACHABLE_HINT = "between the nodes of a swarm, open TCP port 7946 and UDP ports 7946 and 4789"


def serve_project(project: Project, host: str, port: int) -> None:
    """Serve the project's archive until this process ends, and print a line once the port is open."""

    async def send_archive(request: web.Request) -> web.Response:
        # Only the deployment's own join URL counts. An invited machine may train, but may not read the project.
        if not project.join_url_file.exists():
            raise web.HTTPServiceUnavailable
        expected = f"Bearer {JoinUrl.parse(project.join_url_file.read_text().strip()).token}"
        if not hmac.compare_digest(ascii(request.headers.get("Authorization")), ascii(expected)):
            raise web.HTTPUnauthorized
        if not project.file_list.exists():
            raise web.HTTPServiceUnavailable
        archive = tempfile.TemporaryFile(dir=project.state_dir)  # noqa: SIM115  # The response closes the file.
        await asyncio.to_thread(project.pack, archive)
        return web.Response(body=archive)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(load_join_url_issuer(project.state_dir, make=True).identity_path)
    app = web.Application()
    app.router.add_get("/project.tar", send_archive)
    web.run_app(app, host=host, port=port, ssl_context=context, print=lambda text: print(text, flush=True))


class _AbortingFingerprint(aiohttp.Fingerprint):
    """Drops a connection to the wrong server. aiohttp 3.14 would leave it open until that server confirms the close."""

    def check(self, transport: asyncio.Transport) -> None:
        try:
            super().check(transport)
        except aiohttp.ServerFingerprintMismatch:
            asyncio.get_running_loop().call_soon(transport.abort)  # The caller still reads the peer's address.
            raise


async def download_project(url: JoinUrl, port: int, archive: IO[bytes], timeout_s: float) -> None:
    """Download the project from `port` of the server's host into the file `archive`, and rewind that file.

    This waits for as long as the main worker installs the requirements, and repeats an interrupted transfer.

    Raises:
        AuthenticationError: If the certificate or the token does not match the join URL.
        ConnectError: If the download has failed for `timeout_s` seconds.
    """
    address = format_address(parse_address(url.split(",")[0], "LOSCAR_JOIN")[0], port)
    pinned = _AbortingFingerprint(urlsafe_b64decode(f"{url.fingerprint}="))
    last_reply_s = time.monotonic()
    has_warned = False
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {url.token}"}, timeout=TIMEOUT) as session:
        while True:
            try:
                async with session.get(f"https://{address}/project.tar", ssl=pinned) as reply:
                    if reply.status == HTTPStatus.UNAUTHORIZED:
                        await reply.read()  # Returns the connection to the session, which closes it at once.
                        raise AuthenticationError(f"{address} has rejected the join URL")
                    if reply.status != HTTPStatus.SERVICE_UNAVAILABLE:
                        reply.raise_for_status()
                        return await _save_body(reply, archive)
                last_reply_s = time.monotonic()
            except aiohttp.ServerFingerprintMismatch:
                raise AuthenticationError(f"{address} is not the server of this join URL") from None
            except (aiohttp.ClientError, asyncio.TimeoutError) as error:
                message = f"cannot download the project from {address}: {getattr(error, 'strerror', None) or error}"
                waited_s = time.monotonic() - last_reply_s
                if waited_s > timeout_s:
                    raise ConnectError(message).with_hint(UNREACHABLE_HINT) from None
                if waited_s > QUIET_RETRIES_S and not has_warned:
                    has_warned = True
                    log.warning("%s; %s", message, UNREACHABLE_HINT)
            await asyncio.sleep(RETRY_INTERVAL_S)


async def _save_body(reply: aiohttp.ClientResponse, file: IO[bytes]) -> None:
    file.seek(0)
    file.truncate()
    async for chunk in reply.content.iter_any():
        file.write(chunk)
    file.flush()
    file.seek(0)


if __name__ == "__main__":
    serve_project(Project(Path(sys.argv[1]), sys.argv[2]), sys.argv[3], int(sys.argv[4]))
