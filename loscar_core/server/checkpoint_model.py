"""A checkpoint as the source of a server's initial model."""

from __future__ import annotations

from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout, require_same_layout, tensor_offsets


class CheckpointModel:
    """The global model in a checkpoint, as an `InitialModelSource`.

    Args:
        replaces_run: Whether the server starts another run from the checkpoint, instead of continuing its run.
    """

    def __init__(self, name: str, checkpoint: SavedState, *, replaces_run: bool) -> None:
        self.name = name
        self.start_id = checkpoint.config.start_id if replaces_run else None
        self._checkpoint = checkpoint

    def check(self, layout: Layout) -> None:
        saved = self._checkpoint.layout
        if saved.is_partial:
            specs = {spec.name: spec for spec in layout.buffers}
            layout = Layout(layout.parameters, tuple(specs[spec.name] for spec in saved.buffers if spec.name in specs))
        require_same_layout(saved, layout)

    def load(self, layout: Layout, parameters: Floats, buffers: Floats) -> None:
        """Overwrite the flat vectors of a model that has passed `check`, except buffers that the checkpoint lacks."""
        specs, replica = self._checkpoint.layout.buffers, self._checkpoint.replica
        parameters[:] = replica.vector
        starts = {spec.name: start for spec, start in zip(layout.buffers, tensor_offsets(layout.buffers), strict=False)}
        for spec, source in zip(specs, tensor_offsets(specs), strict=False):
            buffers[starts[spec.name] :][: spec.size] = replica.buffers[source:][: spec.size]
