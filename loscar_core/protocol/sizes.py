"""The sizes of parts, messages and slices, and from which size on a model counts as large."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import RUN


@dataclass(frozen=True, slots=True)
class Sizes:
    """How a model is cut, in coordinates or values unless a name says bytes. Every run uses the defaults. With smaller
    ones a small model takes the ways of a large one, as in tests and in the simulation of `loscar plan`.

    The attributes down to `partial_catch_up` belong to the protocol: workers and server must have the same, or
    contributions are refused, see `mark`. Each process may choose the others for itself.

    Attributes:
        part: most selected positions in one part of a round: 1 MiB of float32.
        least_part: fewest of them, except in the last part; smaller parts cost the server more time than they save on
            links.
        least_statistics: size of the first part of statistics. Each other one has as many as all before it, up to
            `part`.
        explicit_part: coordinates in one part of a round with an explicit selection.
        unit: messages start at multiples of this, since a scale may cover a run of them.
        partial_catch_up: most missed coordinates that a member gets at once; if it missed more, it gets the whole
            vector as a stream.
        large: models with more coordinates are sent in several rounds, which carry ranges, unless the configuration
            says otherwise: so a process needs memory for a small part of the model, and none for indices.
        message_bytes: approximate size of a message of a contribution or an answer, until the link's speed is known.
        stream: values in one message of a vector: 256 KiB.
        least_stream: fewest of them, for members that cannot keep up.
        stream_growth: how many times as much a member is given at a time, as long as its link takes it quickly.
        aside: values of the stragglers' replicas that the server keeps in memory: 1 GiB. Further ones are in files.
        saved: values that are copied at a time for a checkpoint, which blocks the server.
        merged: coordinates that are merged at a time if the model is in the host's memory: few enough to stay in the
            processor's cache between reading and writing.
        gathered: coordinates that are copied at a time where the rest may follow after a step: about a millisecond.
        rounded: with so many coordinates or more, averages that wait for the end of a step are kept as bfloat16. They
            may be as many as the model has, and what is rounded off stays in x − a. If many wait, they do so
            in files, as does a whole state with which a worker catches up.
        buffers: values of buffers that travel with any model: 32 MiB. With a larger model as many do as it has
            parameters.
        whole_buffer: the largest buffer of whole numbers that travels. Larger ones are masks, which are the same
            everywhere, or quantised weights.
    """

    part: int = 1 << 18
    least_part: int = 1 << 14
    least_statistics: int = 1 << 12
    explicit_part: int = 1 << 22
    unit: int = RUN
    partial_catch_up: int = 1 << 22

    large: int = 1 << 22
    message_bytes: int = 1 << 18
    stream: int = 1 << 16
    least_stream: int = 1 << 12
    stream_growth: int = 16
    aside: int = 1 << 28
    saved: int = 1 << 20
    merged: int = 1 << 15
    gathered: int = 1 << 18
    rounded: int = 1 << 26
    buffers: int = 1 << 23
    whole_buffer: int = 1 << 16

    def is_large(self, dimension: int) -> bool:
        """Whether a model of so many coordinates counts as large."""
        return dimension > self.large

    def is_very_large(self, dimension: int) -> bool:
        """Whether it is so large that memory counts for more than processor time, see `rounded`."""
        return dimension >= self.rounded

    @property
    def mark(self) -> int:
        """Changes the checksum of contributions if rounds are cut in another way than usual: 32 bits, usually 0."""
        return _agreed(self) ^ _USUAL


def _agreed(sizes: Sizes) -> int:
    parts = sizes.part, sizes.least_part, sizes.least_statistics, sizes.explicit_part, sizes.unit
    return crc32(repr((*parts, sizes.partial_catch_up)).encode())


_USUAL = _agreed(Sizes())
