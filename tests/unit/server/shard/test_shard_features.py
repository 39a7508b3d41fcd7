"""Features are announced in the encoding that released servers expect."""

from paramserver.server import features
from paramserver.server.known_answers import known_answers

RELEASED = (
    *("published", "restored", "cut", "parts", "discard parts", "unfinished steps", "locks", "stripes"),
    *("more than 64 ranks", "shifted tables", "asp", "ssp"),
)


def test_features_without_arithmetic_are_announced_with_the_released_constant() -> None:
    digests = known_answers()
    announced = features.announcement(digests)
    assert digests.keys().isdisjoint(features.COMMAND_FEATURES)
    assert digests.items() <= announced.items()
    assert {announced[name].hex() for name in RELEASED} == {"00000000000000000000000000000001"}


def test_the_nodes_without_a_feature_are_named() -> None:
    lacking = {features.LOCKS: [2, 3], features.CUT: []}.__getitem__
    assert features.nodes_without(features.LOCKS, lacking) == "node 2, node 3"
    assert features.nodes_without(features.CUT, lacking) == ""
