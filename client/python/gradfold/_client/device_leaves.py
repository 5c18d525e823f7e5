"""The tensors of devices in a push or a pull.

The C library reads and writes only the host's memory. So each tensor of a device gets a *stand-in*
on the host, in leased memory. A push fills its stand-ins before it begins, and a pull empties them
when it is complete.
"""

from typing import Any

from gradfold._arrays import devices
from gradfold._arrays.devices import Devices, Upload
from gradfold._arrays.leaves import is_freed
from gradfold._client import rows, sum_types
from gradfold._client.layout import Layout
from gradfold._client.sum_memory import SparesGetter


def pushed(layout: Layout, leaves: list[Any], spares: SparesGetter) -> tuple[list[Any], Devices]:
    """Returns the leaves on the host, with `Rows` for each table, and the devices by node id."""
    given = list(leaves)
    arrays = list(leaves)  # the ids of the tables follow, so that they share the wait
    for place in layout.tables:
        given[place] = rows.as_rows(leaves[place], layout.nodes[place])
        arrays[place] = given[place].values
        arrays.append(given[place].ids)
    found = devices.devices_of(arrays)
    if not found:
        return given, {}
    spare_of_node, spare_at, device_of_node = spares(), {}, {}
    for place, node_id in enumerate(layout.ids):
        if place in found:
            device_of_node[node_id] = found[place]
            spare_at[place] = spare_of_node["pushed", node_id]
    arrays = devices.to_host(arrays, spare_at)
    for place in reversed(layout.tables):
        arrays[place] = rows.Rows(arrays.pop(), arrays[place])
    return arrays, device_of_node


def targets(
    layout: Layout, leaves: list[Any], spares: SparesGetter
) -> tuple[list[Any], Upload | None]:
    """Returns the leaves of `into` on the host. Unusual tensors stay, for the full checks."""
    found = devices.devices_of(leaves)
    if not found:
        return leaves, None
    on_host, pairs, spare_of_node = list(leaves), [], spares()
    for place in found:
        leaf = leaves[place]
        if not devices.is_on_device(leaf) or leaf.is_neg() or is_freed(leaf):
            continue
        if not leaf.is_contiguous() and _is_expanded(leaf):
            raise ValueError(
                f"cannot pull {layout.title(place)}: the tensor is expanded, so its elements share "
                "their memory. Use a clone()"
            )
        on_host[place] = devices.empty_on_host(leaf, spare_of_node["into", layout.ids[place]])
        pairs.append((leaf, on_host[place]))
    return on_host, Upload(pairs)


def _is_expanded(tensor: Any) -> bool:
    return any(size > 1 and stride == 0 for size, stride in zip(tensor.shape, tensor.stride()))


def new_sums(layout: Layout, sums: list[Any], device_at: Devices) -> tuple[list[Any], Upload]:
    """Replaces some sums by uninitialized tensors of devices, whose stand-ins they become."""
    results, pairs = list(sums), []
    for place, device in device_at.items():
        stand_in = sum_types.to_torch(sums[place], layout.nodes[place].dtype)
        results[place] = stand_in.new_empty(stand_in.shape, device=device)
        pairs.append((results[place], stand_in))
    return results, Upload(pairs)
