"""Check a channel's batched ack frames against a model of the broker."""

from hypothesis import given
from hypothesis import strategies as st

from fogactors.bus.amqp.consumer import Acks


class Broker:
    """The unsettled tags of a channel, as `basic.ack` settles them."""

    def __init__(self, tags: int) -> None:
        self.unsettled = set(range(1, tags + 1))

    def ack(self, tag: int, multiple: bool) -> None:
        assert tag in self.unsettled, "the broker closes the channel for an unknown tag"
        self.unsettled -= {each for each in self.unsettled if each <= tag} if multiple else {tag}


@given(
    st.permutations(range(1, 13)), st.lists(st.sampled_from(["ack", "ack", "reject", "keep"]), min_size=12), st.data()
)
def test_ack_frames_cover_only_the_acknowledged_delivery_tags(order, ends, data):
    acks, broker = Acks(), Broker(12)
    in_hand = set(broker.unsettled)
    for tag, end in zip(order, ends, strict=False):
        if end != "keep":
            in_hand.discard(tag)
        if end == "ack":
            acks.add(tag)
        elif end == "reject":
            broker.ack(tag, False)
            acks.skip(tag)
        if data.draw(st.booleans(), label="the turn ends"):
            for frame in acks.take():
                broker.ack(*frame)
            assert not acks
            assert broker.unsettled == in_hand


def test_only_consecutive_acks_are_batched_into_one_frame():
    acks = Acks()
    for tag in (2, 1, 3, 5):
        acks.add(tag)
    assert acks.take() == [(3, True), (5, False)]
    acks.add(4)
    assert acks.take() == [(4, False)]
