"""A module whose tables exist only on the server."""

import functools
from collections.abc import Callable, Mapping

import torch
from torch import nn

from gradfold import optim
from gradfold._client.optimizers import Uniform
from gradfold._client.rows import Rows

Tensors = dict[str, torch.Tensor]


class ServerEmbeddings(nn.Module):
    """Embedding tables on the server, in which any int64 is an id.

    The tables work once the model has a `ServerOptimizer`, or after `load_export()`. The module's
    only parameter, `placeholder`, stands for them: it gives the vectors their device and dtype, and
    `requires_grad_(False)` freezes the tables.

    Args:
        tables: The number of columns, by the name of each table.
        capacity: The most rows that each table may store. Only stored rows take memory.
        optimizer: An optimizer of `gradfold.optim` with a constant rate. By default, the tables
            have the optimizer and the rate of the group that contains this module's parameter.
        init: The first values of a row. By default, they are between -0.01 and 0.01.
    """

    def __init__(
        self,
        tables: Mapping[str, int],
        *,
        capacity: int | None = None,
        optimizer: optim.Optimizer | None = None,
        init: Uniform | None = None,
    ) -> None:
        super().__init__()
        if optimizer is not None and not hasattr(optimizer, "lr"):
            raise TypeError(
                f"cannot train tables with {type(optimizer).__name__}. Use SGD, Adagrad, Adam or "
                "AdamW of gradfold.optim, such as gradfold.optim.Adagrad(lr=0.05)"
            )
        self.tables = dict(tables)
        self.capacity = capacity
        self.optimizer = optimizer
        self.init = init or Uniform(-0.01, 0.01)
        self.placeholder = nn.Parameter(torch.zeros(1))
        self._read_rows: Callable[[Tensors], Tensors] | None = None
        self._loaded: dict[str, Rows] = {}  # by load_export(). A new job begins with these rows
        self._gradients: list[tuple[str, torch.Tensor, torch.Tensor]] = []  # table, ids, values
        self._reached: set[str] = set()  # the tables through which a backward pass has gone

    def extra_repr(self) -> str:
        return repr(self.tables)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, ids: Mapping[str, torch.Tensor]) -> Tensors:
        """Reads the rows of all given tables with one pull, which stores no row.

        Args:
            ids: Integers in any shape, by the name of a table.

        Returns:
            For each table, vectors with the shape of its ids and one more dimension.
        """
        if self._read_rows is None:
            raise RuntimeError(
                "cannot read the tables of ServerEmbeddings yet. Give the model to ServerOptimizer "
                "or to load_export() first"
            )
        self._forget_discarded_gradients()
        distinct, places = {}, {}
        for table, given in ids.items():
            if table not in self.tables:
                raise KeyError(f"there is no table {table!r}, only {list(self.tables)}")
            given = torch.as_tensor(given)
            if given.is_floating_point() and given.numel() > 0:
                raise TypeError(f"the ids of {table!r} are {given.dtype}, but must be integers")
            distinct[table], places[table] = torch.unique(given.cpu().long(), return_inverse=True)
        vectors = {}
        for table, rows in self._read_rows(distinct).items():
            device, dtype = self.placeholder.device, self.placeholder.dtype
            if self.placeholder.requires_grad and torch.is_grad_enabled():
                rows = self._tracked(table, distinct[table], rows)
            vectors[table] = nn.functional.embedding(places[table].to(device), rows.to(device))
            vectors[table] = vectors[table].to(dtype)
        return vectors

    def _tracked(self, table: str, ids: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        """Records the gradient of the rows in each backward pass.

        The added zero links them to the placeholder. Its hook detects `backward(inputs=...)`, which
        would skip the rows.
        """
        hook = functools.partial(self._add_gradient, table, ids)
        rows.requires_grad_().register_hook(hook)  # type: ignore[no-untyped-call]
        zero = self.placeholder[:0].sum()
        zero.register_hook(lambda _: self._reach(table))  # type: ignore[no-untyped-call]
        return rows.to(zero.device) + zero

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Discards the gradients of the tables."""
        super().zero_grad()
        self._forget_discarded_gradients()

    def _forget_discarded_gradients(self) -> None:
        """The zero_grad() of an outer module resets only the gradient of the placeholder."""
        if self.placeholder.grad is None:
            self._gradients.clear()
            self._reached.clear()

    def _reach(self, table: str) -> None:
        self._forget_discarded_gradients()
        if self.placeholder.grad is None:
            self.placeholder.grad = torch.zeros_like(self.placeholder)
        self._reached.add(table)

    def _add_gradient(self, table: str, ids: torch.Tensor, values: torch.Tensor) -> None:
        self._reach(table)
        self._gradients.append((table, ids, values))

    def _gradient_rows(self) -> dict[str, Rows]:
        """Returns the gradients of each table. The server adds repeated rows."""
        self._forget_discarded_gradients()
        rows = {}
        for table in dict.fromkeys(name for name, _, _ in self._gradients):
            ids, values = zip(*(entry[1:] for entry in self._gradients if entry[0] == table))
            rows[table] = Rows(torch.cat(ids), torch.cat(values))
        if missed := self._reached - rows.keys():
            raise ValueError(
                f"cannot train the table {min(missed)!r}, because backward() was given `inputs`, "
                "which cannot name it. Leave that argument out"
            )
        return rows
