"""Messages about blocks.

Blocks are stored and read in pieces (the bulk plane), and their copies compared and repaired.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import Bytes20, ClientRequest, Count, NodeRequest, Response, Seconds
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import BlockRef

PIECE_BYTES_MAX = 4_000_000
"""The most bytes in one request: the reply must fit into a message of the transport."""

LARGE_BYTES_MIN = 1 << 20
"""A script sends less data straight to all its nodes, in one round trip instead of three."""

RANGES_MAX = 1024
"""The most ranges in one request, because each can need an open file."""


class PutPiece(ClientRequest, frozen=True):
    """Store a piece; the block exists once all its bytes have arrived and match. -> PieceStored

    ``begins``: the block is a job's specification, and the receiver begins the job, as after
    SubmitJob.
    """

    ref: BlockRef
    offset: Count
    data: bytes
    begins: bool = False


class PieceStored(Response, frozen=True):
    complete: bool


class BlockParts(msgspec.Struct, frozen=True, array_like=True):
    """A block, and its parts in order, each with the nodes that keep it."""

    ref: BlockRef
    parts: tuple[tuple[BlockRef, tuple[Member, ...]], ...]


class BuildBlocks(ClientRequest, frozen=True):
    """Store these blocks, and fetch their parts from other nodes. A request that repeats the
    ``name`` is held until that is done, or for ``hold_s``. -> BlocksBuilt, StillBuilding"""

    name: str
    blocks: tuple[BlockParts, ...]
    hold_s: Seconds = 0.0


class BlocksBuilt(Response, frozen=True):
    refs: tuple[BlockRef, ...]  # those that the node has checked and stored


class StillBuilding(Response, frozen=True):
    progress: int  # grows unless the node is stuck


class AttendParts(ClientRequest, frozen=True):
    """Hold this request for ``hold_s``, and keep the script's parts meanwhile. -> Done

    With a name that starts with ``CLAIM_PREFIX``, the node lists that name in its status instead.
    """

    script_id: str
    hold_s: Seconds = 0.0


class GetPiece(ClientRequest, frozen=True):
    """Read ``length_bytes`` of a block or of a map output from ``offset``. -> Piece, NoBlock"""

    name: str
    offset: Count
    length_bytes: Annotated[int, msgspec.Meta(ge=0, le=PIECE_BYTES_MAX)]


class Piece(Response, frozen=True):
    data: bytes
    size_bytes: int  # of the whole block


class NoBlock(Response, frozen=True):
    name: str


class GetRanges(NodeRequest, frozen=True):
    """Read ranges of map outputs. Each of ``rows`` has a name without the ``prefix``, an offset and
    a length. -> Ranges, or NoBlock with the first output that is missing or too short"""

    prefix: str
    rows: Annotated[tuple[tuple[str, Count, Count], ...], msgspec.Meta(max_length=RANGES_MAX)]

    def __post_init__(self) -> None:
        if sum(length_bytes for _, _, length_bytes in self.rows) > PIECE_BYTES_MAX:
            raise ValueError(f"more than {PIECE_BYTES_MAX} bytes in one request")


class Ranges(Response, frozen=True):
    """The bytes of all ranges, one after another."""

    data: bytes


class GetFiles(NodeRequest, frozen=True):
    """Ask a node on the same machine for the files of map outputs. ``names`` are without the
    ``prefix``. -> FilePlaces"""

    prefix: str
    names: Annotated[tuple[str, ...], msgspec.Meta(max_length=RANGES_MAX)]


class FilePlace(msgspec.Struct, frozen=True, array_like=True):
    """The file of a map output. ``path`` "": it is in no file, or does not exist."""

    path: str
    device: int
    inode: int
    size_bytes: int


class FilePlaces(Response, frozen=True):
    files: tuple[FilePlace, ...]  # in the order of the request


class CompareArc(ClientRequest, frozen=True):
    """Compare the blocks in the arc (after, upto]: the sender's have this digest. -> ArcEqual,
    ArcBlocks, ArcParts. See ``blocks``."""

    after: Bytes20
    upto: Bytes20
    digest: bytes


class ArcEqual(Response, frozen=True):
    """The digests are equal, so the blocks are, too."""


class ArcBlocks(Response, frozen=True):
    """The digests differ; these few are all blocks that the receiver has there."""

    refs: tuple[BlockRef, ...]


class ArcParts(Response, frozen=True):
    """The digests differ, and there are too many blocks to list: the digests of equal parts."""

    digests: tuple[bytes, ...]


class ArcEnds(msgspec.Struct, frozen=True, array_like=True):
    after: Bytes20
    upto: Bytes20


class GetArcs(ClientRequest, frozen=True):
    """Ask how much a node holds in each of these arcs. -> ArcSummaries"""

    arcs: tuple[ArcEnds, ...]


class ArcSummary(msgspec.Struct, frozen=True, array_like=True):
    blocks: int
    size_bytes: int
    digest: bytes  # as in CompareArc: equal if the blocks are
    intermediate: int = 0  # of the blocks, those that not every member of the group needs


class ArcSummaries(Response, frozen=True):
    arcs: tuple[ArcSummary, ...]  # in the order of the request


class WhichMissing(NodeRequest, frozen=True):
    """Ask which of these blocks a node does not hold completely. -> MissingBlocks"""

    refs: tuple[BlockRef, ...]
    is_offer: bool = True  # False: the sender only asks whether their jobs were deleted


class EndedJob(msgspec.Struct, frozen=True, array_like=True):
    """A job whose blocks were deleted: all, or those that only a running job needs."""

    job_id: str
    blocks: bool


class MissingBlocks(Response, frozen=True):
    missing: tuple[int, ...]  # indices into the request's blocks, from 0
    different: tuple[int, ...]  # blocks under whose name the node has other bytes
    surplus: tuple[int, ...]  # blocks that the node has, but can delete at any time
    ended: tuple[EndedJob, ...]  # their jobs that were recently deleted here


class DamagedBlock(NodeRequest, frozen=True):
    """The receiver's copy has the wrong bytes and must be checked. -> Done"""

    ref: BlockRef
