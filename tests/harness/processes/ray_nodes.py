"""Runs a Ray cluster on the loopback interface until standard input closes, and prints its address.

The arguments are the nodes' numbers of CPUs. The first node is the head.
"""

from __future__ import annotations

import sys

from ray.cluster_utils import Cluster

OBJECT_STORE_BYTES = 80 << 20  # Ray requires at least 75 MB.

if __name__ == "__main__":
    cluster = Cluster()
    try:
        for cpus in sys.argv[1:]:
            cluster.add_node(
                num_cpus=int(cpus),
                node_ip_address="127.0.0.1",
                object_store_memory=OBJECT_STORE_BYTES,
                include_dashboard=False,
            )
        print(cluster.address, flush=True)
        sys.stdin.read()
    finally:
        cluster.shutdown()
