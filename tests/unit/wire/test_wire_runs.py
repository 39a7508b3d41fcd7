"""Runs and their replies survive encoding, and a run of one block is the documented frame."""

import random
from dataclasses import replace

import pytest

from paramserver.common.errors import Refusal
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import previous_release
from paramserver.wire.frames import BlockStatus, PushKind, decode_block, join_frame
from paramserver.wire.runs import (
    RUN_BLOCKS_MAX,
    BlockReply,
    Contribution,
    Reply,
    Run,
    decode_reply,
    decode_run,
    encode_reply,
    encode_run,
)


def drawn_run(source):
    blocks = [
        Contribution(
            source.choice(list(PushKind)),
            source.choice([*Codec, *GradientCodec]),
            source.getrandbits(32),
            source.randbytes(source.choice((0, 1, 300))),
            source.getrandbits(source.choice((0, 70))),
            source.random() < 0.5,
        )
        for _ in range(source.choice((1, 2, RUN_BLOCKS_MAX)))
    ]
    options = {"plan": b"plan", "hold": True, "norm": 1.5, "view": 3, "base_version": 0, "position": b"here", "part": 2}
    chosen = dict(source.sample(sorted(options.items()), source.randrange(4)))
    return Run(block=source.randrange(1000), step=source.getrandbits(50), blocks=blocks, **chosen)


@pytest.mark.parametrize("seed", range(20))
def test_runs_and_replies_are_decoded_as_they_were_encoded(seed):
    source = random.Random(seed)
    run = drawn_run(source)
    assert decode_run(encode_run(run)) == run
    blocks = [
        BlockReply(source.choice(list(Codec)), one.crc, one.payload, source.choice((-2.0, 0.0, 2.5)), one.absent, b"d")
        for one in run.blocks
    ]
    reply = Reply(status=source.choice(list(BlockStatus)), step=run.step, blocks=blocks, clocks=(1, 0), warnings=("w",))
    assert decode_reply(encode_reply(reply)) == reply


def test_a_run_of_one_block_and_its_reply_are_the_documented_frames():
    header = pb.PushHeader(block=4, step=9, kind=pb.GRADIENT, crc=7)
    run = Run(block=4, step=9, blocks=[Contribution(crc=7, payload=b"1234")])
    assert decode_run(pb.PushFrame(header=header, payload=b"1234").SerializeToString()) == run
    reply = Reply(status=BlockStatus.APPLIED, block=4, version=10, blocks=[BlockReply(crc=8, payload=b"5678")])
    frame = decode_block(encode_reply(reply))
    assert (frame.status, frame.block, frame.version, frame.crc, frame.payload) == (reply.status, 4, 10, 8, b"5678")


@pytest.mark.parametrize(
    ("further", "field"),
    [
        ([{"kind": pb.GRADIENT, "size": 5}], "payload"),
        ([{"kind": pb.EMPTY}] * RUN_BLOCKS_MAX, "further"),
        ([{"kind": 99}], "kind"),
        ([{"kind": pb.GRADIENT, "codec": 99}], "codec"),
    ],
    ids=["too few bytes", "too many blocks", "kind", "codec"],
)
def test_an_invalid_further_block_is_rejected(further, field):
    with pytest.raises(Refusal) as caught:
        decode_run(join_frame(pb.PushHeader(kind=pb.GRADIENT, further=further).SerializeToString(), b"1234"))
    assert caught.value.field == field


def test_a_leader_of_the_previous_release_gets_a_bundle_of_single_blocks():
    run = Run(block=1, step=2, blocks=[Contribution(crc=crc) for crc in range(3)], position=b"here", base_version=5)
    frames = previous_release.single_blocks(run, [1, 3, 8], bundle=True)
    assert frames == [
        replace(run, blocks=(run.blocks[0],), position=b"", bundled=True),
        replace(run, block=3, blocks=(run.blocks[1],), position=b"", base_version=None, bundled=True),
        replace(run, block=8, blocks=(run.blocks[2],), base_version=None),
    ]
