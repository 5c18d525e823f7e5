#!/usr/bin/env bash
# webdataset 1.0.2: detshuffle gives each epoch the same order if the loader has processes.
#
# Expected: a repeatable order that differs from epoch to epoch.
# Seen: that holds without loader processes, and with persistent ones. With DataLoader's default, all
# epochs are equal: the filter counts its passes in a copy, which ends with the loader's process.
# Remedy: persistent_workers=True. Steps cannot use that, and warns if two epochs begin alike. There,
# write .shuffle(n, rng=random), which draws from the generator that Steps seeds.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 lightning-fabric==2.6.6 webdataset==1.0.2 numpy==2.4.0 <<'END'
import tempfile

import webdataset as wds
from torch.utils.data import DataLoader

with tempfile.TemporaryDirectory() as folder:
    shard = f"{folder}/shard.tar"
    with wds.TarWriter(shard) as writer:
        for number in range(20):
            writer.write({"__key__": str(number), "cls": number})

    def count_orders(**options):
        stream = wds.DataPipeline(
            wds.SimpleShardList(shard), wds.tarfile_to_samples(), wds.detshuffle(20, 20)
        )
        loader = DataLoader(stream, batch_size=None, **options)
        return len({tuple(sample["__key__"] for sample in loader) for _ in range(3)})

    counts = [
        count_orders(),
        count_orders(num_workers=1),
        count_orders(num_workers=1, persistent_workers=True),
    ]
print("different orders in 3 epochs without, with, and with persistent processes:", counts)
assert counts == [3, 1, 3]
END
