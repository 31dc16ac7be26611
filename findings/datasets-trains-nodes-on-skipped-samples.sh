#!/bin/sh
# With datasets (5.2.0), nodes train on a stream's validation samples if `split_dataset_by_node` follows `take` and `skip`.
#
# When the nodes get whole shards, `SkipExamplesIterable` (iterable_dataset.py) divides the number of skipped samples among
# them. Each node then skips the beginning of its own shard, whereas `take` has read the beginning of the first shard.
#
# Output:
#     validation samples that four nodes train on: 150 of 200, and 0 with strategy="examples"
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet datasets==5.2.0
cd "$dir"
"$dir/env/bin/python" - <<'PY'
from datasets import Dataset
from datasets.distributed import split_dataset_by_node

stream = Dataset.from_dict({"number": range(2000)}).to_iterable_dataset(num_shards=4)
validation = {sample["number"] for sample in stream.take(200)}


def count_leaked(**options):
    parts = (split_dataset_by_node(stream.skip(200), rank, 4, **options) for rank in range(4))
    return sum(sample["number"] in validation for part in parts for sample in part)


default, by_example = count_leaked(), count_leaked(strategy="examples")
print(f'validation samples that four nodes train on: {default} of 200, and {by_example} with strategy="examples"')
assert (default, by_example) == (150, 0), "this has changed"
PY
