"""Messages that transfer, compare and repair blocks.

Blocks are stored and read in chunks, over the bulk plane. The message names call a chunk a "piece".
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import Bytes20, ClientRequest, Count, NodeRequest, Response, Seconds
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import BlockRef

REQUEST_DATA_BYTES_MAX = 4_000_000
"""Maximum number of bytes per request, so that the response fits into a transport message."""

LARGE_BYTES_MIN = 1 << 20
"""Size from which a script's upload counts as large.

Smaller data is sent directly to all nodes that need it, in one round trip instead of three.
"""

RANGES_MAX = 1024
"""Maximum number of ranges per request, because each range may need an open file."""


class PutChunk(ClientRequest, frozen=True, tag="PutPiece"):
    """Store one chunk of a block. Response: ChunkStored.

    The block exists once all its bytes have been received and match its digest.

    Attributes:
        starts_job: whether the block is a job's specification, and the receiver should start the
            job as it would after SubmitJob.
    """

    ref: BlockRef
    offset: Count
    data: bytes
    starts_job: bool = False


class ChunkStored(Response, frozen=True, tag="PieceStored"):
    complete: bool


class BlockParts(msgspec.Struct, frozen=True, array_like=True):
    """A block and its parts in order, each with the nodes that hold the part."""

    ref: BlockRef
    parts: tuple[tuple[BlockRef, tuple[Member, ...]], ...]


class BuildBlocks(ClientRequest, frozen=True):
    """Assemble and store blocks whose parts are fetched from other nodes.

    A request that repeats an earlier ``name`` is held until the blocks are built, or for up to
    ``hold_s``. Response: BlocksBuilt or StillBuilding.
    """

    name: str
    blocks: tuple[BlockParts, ...]
    hold_s: Seconds = 0.0


class BlocksBuilt(Response, frozen=True):
    refs: tuple[BlockRef, ...]  # the blocks that the node has verified and stored


class StillBuilding(Response, frozen=True):
    progress: int  # keeps increasing unless the node is stuck


class KeepPartsAlive(ClientRequest, frozen=True, tag="AttendParts"):
    """Keep-alive request that prevents a node from deleting a script's uploaded parts.

    The node holds the request for up to ``hold_s`` seconds.

    If ``script_id`` starts with ``CLAIM_PREFIX``, the node instead lists that name in its status.
    Response: Done.
    """

    script_id: str
    hold_s: Seconds = 0.0


class GetChunk(ClientRequest, frozen=True, tag="GetPiece"):
    """Read a byte range of a block or a map output. Response: BlockChunk or NoBlock."""

    name: str
    offset: Count
    length_bytes: Annotated[int, msgspec.Meta(ge=0, le=REQUEST_DATA_BYTES_MAX)]


class BlockChunk(Response, frozen=True, tag="Piece"):
    data: bytes
    size_bytes: int  # size of the whole block


class NoBlock(Response, frozen=True):
    name: str


class GetRanges(NodeRequest, frozen=True):
    """Read byte ranges of map outputs.

    Each row is (name without ``prefix``, offset, length). Response: Ranges, or NoBlock with the
    first output that is missing or too short.
    """

    prefix: str
    rows: Annotated[tuple[tuple[str, Count, Count], ...], msgspec.Meta(max_length=RANGES_MAX)]

    def __post_init__(self) -> None:
        if sum(length_bytes for _, _, length_bytes in self.rows) > REQUEST_DATA_BYTES_MAX:
            raise ValueError(f"more than {REQUEST_DATA_BYTES_MAX} bytes in one request")


class Ranges(Response, frozen=True):
    """The concatenated data of all requested ranges."""

    data: bytes


class GetFiles(NodeRequest, frozen=True):
    """Ask a node on the same machine for the files that hold map outputs.

    ``names`` are relative to ``prefix``. Response: FileLocations.
    """

    prefix: str
    names: Annotated[tuple[str, ...], msgspec.Meta(max_length=RANGES_MAX)]


class FileLocation(msgspec.Struct, frozen=True, array_like=True):
    """The location of a map output's file. ``path`` is "" if the output has no file."""

    path: str
    device: int
    inode: int
    size_bytes: int


class FileLocations(Response, frozen=True, tag="FilePlaces"):
    files: tuple[FileLocation, ...]  # in the order of the request


class CompareArc(ClientRequest, frozen=True):
    """Compare the receiver's blocks in the arc (after, upto] with the digest of the sender's.

    See ``dht/blocks/``. Response: ArcEqual, ArcBlocks or SubarcDigests.
    """

    after: Bytes20
    upto: Bytes20
    digest: bytes


class ArcEqual(Response, frozen=True):
    """Response: the digests match, so both nodes have the same blocks in the arc."""


class ArcBlocks(Response, frozen=True):
    """Response: the digests differ, and the receiver lists its few blocks in the arc."""

    refs: tuple[BlockRef, ...]


class SubarcDigests(Response, frozen=True, tag="ArcParts"):
    """Response: the digests differ, and the arc has too many blocks to list.

    ``digests`` has one digest for each of the equally sized sub-arcs.
    """

    digests: tuple[bytes, ...]


class ArcBounds(msgspec.Struct, frozen=True, array_like=True):
    after: Bytes20
    upto: Bytes20


class GetArcs(ClientRequest, frozen=True):
    """Request a summary of a node's blocks in each of these arcs. Response: ArcSummaries."""

    arcs: tuple[ArcBounds, ...]


class ArcSummary(msgspec.Struct, frozen=True, array_like=True):
    """A summary of a node's blocks in one arc.

    Attributes:
        digest: equal on two nodes if they have the same blocks, as in :class:`CompareArc`.
        intermediate: how many of the blocks are intermediate, and so not needed on every member of
            the replica group.
    """

    blocks: int
    size_bytes: int
    digest: bytes
    intermediate: int = 0


class ArcSummaries(Response, frozen=True):
    arcs: tuple[ArcSummary, ...]  # in the order of the request


class FindMissingBlocks(NodeRequest, frozen=True, tag="WhichMissing"):
    """Ask which of these blocks a node has no complete copy of. Response: MissingBlocks.

    If ``is_offer`` is false, the sender only wants to know whether the blocks' jobs were deleted.
    """

    refs: tuple[BlockRef, ...]
    is_offer: bool = True


class EndedJob(msgspec.Struct, frozen=True, array_like=True):
    """A job whose blocks have been deleted.

    If ``blocks`` is false, only the job's temporary blocks were deleted.
    """

    job_id: str
    blocks: bool


class MissingBlocks(Response, frozen=True):
    """Response to :class:`FindMissingBlocks`. Blocks are 0-based indexes into the request.

    Attributes:
        missing: the blocks that the node does not have.
        different: the blocks under whose name the node has different data.
        surplus: the blocks that the node has, but may delete at any time.
        ended: the jobs of the requested blocks that were recently deleted on the node.
    """

    missing: tuple[int, ...]
    different: tuple[int, ...]
    surplus: tuple[int, ...]
    ended: tuple[EndedJob, ...]


class DamagedBlock(NodeRequest, frozen=True):
    """Notify a node that its copy of a block is corrupt and must be verified. Response: Done."""

    ref: BlockRef
