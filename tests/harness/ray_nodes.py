"""Runs a multi-node Ray cluster on the loopback interface until standard input closes.

    python ray_nodes.py DIRECTORY '[{"num_cpus": 1}, {"num_cpus": 2, "resources": {"fast": 1}}]'

The first node is the head. Once all nodes are up, the script prints a JSON line with the addresses and the process
id of each node. Each input line is the index of a node to kill abruptly, as in a power failure, and is acknowledged
with a JSON line.
"""

from __future__ import annotations

import json
import os
import socket
import sys

os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
os.environ["RAY_TMPDIR"] = sys.argv[1]  # The address `auto` is also resolved through this directory.
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Otherwise Ray replaces 127.0.0.1 with another address.

from ray.cluster_utils import Cluster

MEMORY = 80 << 20  # Object store size of each node. Ray requires at least 75 MB.


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def main(node_specs: list[dict[str, object]]) -> None:
    client = free_port()
    common = {"node_ip_address": "127.0.0.1", "object_store_memory": MEMORY, "include_dashboard": False}
    head = {"ray_client_server_port": client, "include_log_monitor": False}
    cluster = Cluster()
    try:
        nodes = [cluster.add_node(**common, **spec, **(head if i == 0 else {})) for i, spec in enumerate(node_specs)]
        raylets = [node.all_processes["raylet"][0].process.pid for node in nodes]
        announcement = {"cluster": cluster.address, "client": f"ray://127.0.0.1:{client}", "raylets": raylets}
        print(json.dumps(announcement), flush=True)
        for line in sys.stdin:
            cluster.remove_node(nodes[int(line)], allow_graceful=False)
            print(json.dumps({"killed": int(line)}), flush=True)
    finally:
        cluster.shutdown()


if __name__ == "__main__":
    main(json.loads(sys.argv[2]))
