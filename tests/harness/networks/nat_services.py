"""Stand-ins for the services that iroh uses, whose real programs are in no package registry other than Rust's.

    python nat_services.py relay HOST PORT            prints its URL
    python nat_services.py gateway LAN_IP PUBLIC_IP
    python nat_services.py lookup HOST FILE

The relay speaks the protocol of iroh 1.4 (iroh-relay/src/protos), but verifies no signatures and limits no rates.

A real relay also tells each endpoint its public address, over QUIC with a certificate from a public authority. Here a
router announces that address by UPnP instead. It opens no port, so the endpoints must still punch through both NATs.

The lookup service answers iroh's DNS queries (iroh-dns) for every key with the relay URL that is in FILE.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import sys
import threading
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset
from aiohttp import web

CHALLENGE, AUTHENTICATED, PING, PONG = 0, 2, 9, 10
DELIVERED_FRAME_TYPES = {4: 6, 5: 7}
"""Type under which a client's frame with one datagram, or with a batch of them, reaches the other client."""
KEY_BYTES = 32
SSDP_GROUP, SSDP_PORT, UPNP_PORT = "239.255.255.250", 1900, 5000
UPNP_SERVICE = "urn:schemas-upnp-org:service:WANIPConnection:1"
UPNP_DESCRIPTION = (
    f"<root><device><serviceList><service><serviceType>{UPNP_SERVICE}</serviceType><SCPDURL>/actions</SCPDURL>"
    "<controlURL>/control</controlURL></service></serviceList></device></root>"
)
UPNP_ACTIONS = (
    "<scpd><actionList><action><name>AddAnyPortMapping</name><argumentList><argument><name>NewInternalPort</name>"
    "<direction>in</direction></argument></argumentList></action></actionList></scpd>"
)


def serve_http(routes: list[web.RouteDef], host: str, port: int) -> None:
    """Print the URL of a new HTTP server, and serve forever."""
    application = web.Application()
    application.add_routes(routes)
    listener = socket.create_server((host, port))
    print(f"http://{host}:{listener.getsockname()[1]}", flush=True)
    web.run_app(application, sock=listener, print=None, handle_signals=False)


def reply_with(path: str, text: str) -> web.RouteDef:
    async def reply(_: web.Request) -> web.Response:
        return web.Response(text=text)

    return web.get(path, reply)


def run_relay(host: str, port: str) -> None:
    """Pass datagrams between the WebSocket connections of endpoints, which are addressed by their keys."""
    clients: dict[bytes, web.WebSocketResponse] = {}

    async def serve_client(request: web.Request) -> web.WebSocketResponse:
        client = web.WebSocketResponse(protocols=["iroh-relay-v2"], compress=False)
        await client.prepare(request)
        await client.send_bytes(bytes([CHALLENGE]) + os.urandom(16))
        key = (await client.receive_bytes())[1 : 1 + KEY_BYTES]
        await client.send_bytes(bytes([AUTHENTICATED]))
        clients[key] = client
        async for message in client:
            if message.type is not web.WSMsgType.BINARY:
                continue
            frame_type, body = message.data[0], message.data[1:]
            with contextlib.suppress(KeyError, ConnectionError):  # Datagrams for absent endpoints are lost.
                if frame_type == PING:
                    await client.send_bytes(bytes([PONG]) + body)
                else:
                    frame = bytes([DELIVERED_FRAME_TYPES[frame_type]]) + key + body[KEY_BYTES:]
                    await clients[body[:KEY_BYTES]].send_bytes(frame)
        return client

    serve_http([web.get("/relay", serve_client), reply_with("/ping", "")], host, int(port))


def run_gateway(lan_ip: str, public_ip: str) -> None:
    """Tell UPnP clients the router's public address, and claim that each of their ports is mapped to itself."""
    searches = socket.socket(type=socket.SOCK_DGRAM)
    searches.bind(("", SSDP_PORT))
    membership = socket.inet_aton(SSDP_GROUP) + socket.inet_aton(lan_ip)
    searches.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)

    def answer_searches() -> None:
        while True:
            _, sender = searches.recvfrom(2048)
            searches.sendto(f"HTTP/1.1 200 OK\r\nLOCATION: http://{lan_ip}:{UPNP_PORT}/\r\n\r\n".encode(), sender)

    async def control(request: web.Request) -> web.Response:
        action = request.headers["SOAPAction"].strip('"').partition("#")[2]
        port = re.search(r"<NewInternalPort>(\d+)", await request.text())
        values = f"<NewExternalIPAddress>{public_ip}</NewExternalIPAddress>"
        if port is not None:
            values = f"<NewReservedPort>{port[1]}</NewReservedPort>"
        return web.Response(text=f"<Envelope><Body><{action}Response>{values}</{action}Response></Body></Envelope>")

    threading.Thread(target=answer_searches, daemon=True).start()
    routes = [reply_with("/", UPNP_DESCRIPTION), reply_with("/actions", UPNP_ACTIONS), web.post("/control", control)]
    serve_http(routes, lan_ip, UPNP_PORT)


def run_lookup(host: str, relay_file: str) -> None:
    """Answer DNS queries for TXT records with the relay in `relay_file`, and all other queries with no record."""
    queries = socket.socket(type=socket.SOCK_DGRAM)
    queries.bind((host, 53))
    print(host, flush=True)
    while True:
        query, sender = queries.recvfrom(2048)
        reply = dns.message.make_response(dns.message.from_wire(query), recursion_available=True)
        [question] = reply.question
        if question.rdtype == dns.rdatatype.TXT:
            text = f'"relay={Path(relay_file).read_text(encoding="utf-8")}"'
            reply.answer.append(dns.rrset.from_text(question.name, 0, "IN", "TXT", text))
        queries.sendto(reply.to_wire(), sender)


if __name__ == "__main__":
    {"relay": run_relay, "gateway": run_gateway, "lookup": run_lookup}[sys.argv[1]](*sys.argv[2:])
