#!/bin/sh
# With local updates, Hivemind 1.1.12 stops training while it averages in the background.
#
# `delay_state_averaging=True` moves the averaging of parameters to a background thread, and with `use_local_updates`
# the result is merged by a rule that would keep any steps taken meanwhile. However, the next call to `step` waits for
# the averaging to end. On a slow connection, only one forward and backward pass overlaps with the transfer.
#
# A codec that takes two seconds stands in for the slow connection here.
#
# Output:
#     the step that starts averaging returns at once; the next step waits until the averaging has ended
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet --no-compile torch==2.13.0 hivemind==1.1.12
cd "$dir"
env/bin/python -W ignore - <<'PY'
import time
from concurrent.futures import ThreadPoolExecutor

import hivemind
import torch
from hivemind.utils.crypto import RSAPrivateKey

TRANSFER_S = 2.0


class SlowCodec(hivemind.compression.NoCompression):
    def compress(self, *args, **kwargs):
        time.sleep(TRANSFER_S)
        return super().compress(*args, **kwargs)


def make_peer(dht):
    weight = torch.nn.Parameter(torch.zeros(8))
    weight.grad = torch.ones(8)
    return hivemind.Optimizer(
        dht=dht,
        run_id="overlap",
        optimizer=torch.optim.SGD([weight], lr=0.1),
        batch_size_per_step=1,
        target_batch_size=300,
        use_local_updates=True,
        delay_state_averaging=True,
        matchmaking_time=10,
        # Peers in one process would otherwise share a key and count as one.
        tracker_opts={"max_refresh_period": 1, "private_key": RSAPrivateKey()},
        state_averaging_compression=SlowCodec(),
    )


def time_step(optimizer):
    time.sleep(0.1)
    started = time.monotonic()
    optimizer.step()
    return time.monotonic() - started


def train(optimizer):
    while optimizer.local_epoch == 0:
        starting_s = time_step(optimizer)
    return starting_s, time_step(optimizer), optimizer.state_averager.averaging_in_progress


local = {"start": True, "host_maddrs": ["/ip4/127.0.0.1/tcp/0"]}
first = hivemind.DHT(**local)
second = hivemind.DHT(initial_peers=first.get_visible_maddrs(), **local)
peers = [make_peer(first), make_peer(second)]
with ThreadPoolExecutor() as pool:
    results = list(pool.map(train, peers))
for part in (*peers, second, first):
    part.shutdown()
assert all(starting_s < 1 and next_s > TRANSFER_S and not busy for starting_s, next_s, busy in results), results
print("the step that starts averaging returns at once; the next step waits until the averaging has ended")
PY
