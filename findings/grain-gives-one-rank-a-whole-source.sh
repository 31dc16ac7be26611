#!/bin/sh
# Grain (0.2.19) gives all samples of a mixture's smaller source to one rank if the mixture is sliced by rank.
#
# `MapDataset.mix` (transformations/mix.py) interleaves its sources in a fixed pattern, whose period is 4 for the weights
# 3:1. Shuffling the sources does not change that pattern, but shuffling the mixture does.
#
# Output:
#     percent of the second source on four ranks: [0, 0, 0, 100], and [24, 25, 23, 27] after a shuffle
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet grain==0.2.19
cd "$dir"
"$dir/env/bin/python" - <<'PY'
import grain

sources = [grain.MapDataset.source([0] * 3000), grain.MapDataset.source([1] * 1000)]
mixture = grain.MapDataset.mix([source.shuffle(seed=0) for source in sources], weights=[3, 1])


def percentages(dataset):
    parts = (dataset[rank::4] for rank in range(4))
    return [round(100 * sum(part[index] for index in range(len(part))) / len(part)) for part in parts]


sliced, shuffled = percentages(mixture), percentages(mixture.shuffle(seed=0))
print(f"percent of the second source on four ranks: {sliced}, and {shuffled} after a shuffle")
assert sliced == [0, 0, 0, 100] and all(20 < percent < 30 for percent in shuffled), "this has changed"
PY
