"""Recorded changes of a model (T10 changes-once), and what notices an edit of rows (T8 edits-once)."""

from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver import Change
from paramserver.errors import InvalidArgument, SpecMismatch
from paramserver.numerics.optimizers import OPTIMIZERS
from paramserver.numerics.tables.spec import Member
from paramserver.serving.replica import LoadedVersions
from paramserver.worker.checkpoint import files
from paramserver.worker.checkpoint.contents import PartialStep
from paramserver.worker.tables.names import shared_name
from tests.process.changes_helpers import COMPAT, NAMES, ROW, TABLE, day, opened, step


def without_record(client, name, path):
    """Give the model the state of one that release 0.6.0 has stored."""
    client.save(name, path)
    saved = files.read(path)
    files.write(path, replace(saved, spec=replace(saved.spec, history=None)))
    client.load(path, replace=True)


def test_a_named_change_without_effect_is_recorded_at_once(client, caplog):
    """While it is pending, it could explain an unknown name in a later change."""
    name, marker = next(NAMES), Change(name="marker")
    day(client, name)
    assert day(client, name, marker) == {"low": 2, "top": 2}
    assert "changed at step 1" in caplog.text
    with pytest.raises(InvalidArgument, match="no table or tensor 'usr'"):
        opened(client, name, [marker, Change(remove=["usr"])])


def test_a_new_model_has_had_its_scripts_changes(client):
    changes = [Change(remove=["gone"], fresh=["top"]), Change(fresh=["low"], name="second")]
    name = next(NAMES)
    assert [day(client, name, changes, tables=()) for _ in range(2)][-1] == {"low": 2, "top": 2}


@pytest.mark.parametrize(
    ("change", "options", "cause"),
    [
        (Change(fresh=["tpo"]), {}, "no tensor 'tpo'"),
        (Change(fresh=["user"]), {}, "no tensor 'user'"),
        (Change(remove=["usr"]), {}, "no table or tensor 'usr'"),
        (Change({"usr": "buyer"}), {"tables": ["buyer"]}, "no table 'usr'"),
        (Change(remove=["user"]), {}, "'user' is to be removed, but the script has it"),
        (Change(remove=["low"]), {}, "'low' is to be removed, but the script has it"),
        ([Change(remove=["low"]), Change(name="next")], {}, "'low' is to be removed, but the script has it"),
        (Change(), {"tables": ["user", "shop"]}, "'shop', which .* lost at step 2"),
        (Change(fresh=["top"]), {"tables": ["user", "city"]}, "lacks its latest change"),
        (Change(fresh=["top", "low"]), {}, "reset the trained tensor 'top' again"),
        (Change(fresh=["top"]), {"sizes": {"low": 3, "top": 4}}, "'top' has the shape.*name="),
        (Change(fresh=["top"]), {"tables": ["user", "shop"]}, "'shop', which .* lost at step 2"),
        (Change(fresh=["low"], name="no shop"), {}, "has had Change.remove=.*, but the script now has"),
        ([Change(fresh=["low"])] * 2, {}, "listed twice"),
        (None, {"tables": ["user", "city"]}, "pass change="),
        (None, {"ranks": 2}, r"pass change=paramserver.Change\(ranks=2\)"),
        (Change(fresh=["low"]), {"ranks": 2}, r"pass change=paramserver.Change\(ranks=2\)"),
        (Change(ranks=3), {"ranks": 2}, "but opens model .* with ranks=2"),
    ],
)
def test_a_doubtful_change_is_rejected_by_name(client, change, options, cause):
    day(client, name := next(NAMES), tables=["user", "shop"])
    day(client, name, Change(fresh=["top"]), tables=["user", "shop"])
    day(client, name, Change(remove=["shop"], name="no shop"))
    with pytest.raises((InvalidArgument, SpecMismatch), match=cause) as error:
        opened(client, name, change, **options)
    assert "delete" not in str(error.value)
    assert day(client, name) == {"low": 4, "top": 3}


def test_an_earlier_setting_returns_only_with_a_new_change(client):
    def run(steps, change):
        with client.model(name, tables={"user": replace(TABLE, expire_after_steps=steps)}, change=change) as model:
            return model.spec.tables[0].expire_after_steps

    name = next(NAMES)
    assert [run(steps, Change()) for steps in (5, 50, 0)] == [5, 50, 0]
    for steps in (5, 50):
        with pytest.raises(InvalidArgument, match="run the newer script"):
            run(steps, Change())
    assert run(5, Change(name="expire again")) == 5


def test_more_and_fewer_ranks_continue_like_an_unchanged_model(cluster, client):
    """All ranks push the same gradient, so its mean does not depend on their number. Every script runs twice."""

    def run(name, ranks, change=None):
        options = {"optimizer": paramserver.adam(0.5), "ranks": ranks}
        models = [opened(client, name, change, rank=rank, **options) for rank in range(ranks)]
        for at in () if models[0].step else (3, 5, 7):
            models[0].set_learning_rate(1 / at, from_step=at)
        weights = cluster.together(step, models)[-1]
        found = models[-1].step, weights["top"].tolist(), models[0].tables["user"].lookup([1]).tolist()
        for model in models:
            model.close()
        return found

    name, unchanged, changes = next(NAMES), next(NAMES), []
    for change in (Change(ranks=2), Change(ranks=4), Change(ranks=1), Change(ranks=2, name="two again")):
        changes.append(change)
        for _ in range(2):
            assert run(name, change.ranks, changes) == run(unchanged, 1)
    with pytest.raises(SpecMismatch, match=r"Change\(ranks=1\)"):
        run(name, 1, changes)
    history = client.describe(name).spec.history
    assert [one.settings for one in history] == [(), ("ranks=4",), ("ranks=1",), ("ranks=2",)]


@pytest.mark.parametrize("fresh", [(), ("top",)])
def test_a_change_can_follow_the_world_size(cluster, client, fresh):
    """The same script runs with 2, 3, 2, 3 and 3 workers. The other arguments of its change apply only once."""
    opened(client, name := next(NAMES), ranks=2).close()
    for days, ranks in enumerate((2, 3, 2, 3, 3), start=1):
        models = [opened(client, name, Change(ranks=ranks, fresh=fresh), ranks=ranks, rank=at) for at in range(ranks)]
        weights = cluster.together(step, models)[-1]
        assert (weights["low"][0], weights["top"][0]) == (-days, -days)
        for model in models:
            model.close()


def test_an_older_script_with_another_world_size_undoes_no_change(client):
    opened(client, name := next(NAMES), Change(ranks=2), ranks=2, tables=["user", "city"]).close()
    opened(client, name, [Change(remove=["city"]), Change(ranks=3)], ranks=3).close()
    with pytest.raises(InvalidArgument, match="the script has 'city'"):
        opened(client, name, Change(ranks=2), ranks=2, tables=["user", "city"])


def test_new_ranks_finish_a_partly_applied_step(cluster, client, tmp_path):
    """Of two blocks, only the first has had step 1."""
    options = {"sizes": {"low": 1024, "top": 2}, "block_bytes": 4096, "optimizer": paramserver.adam(0.5)}
    saved, path = [], tmp_path / "saved.npz"
    with opened(client, name := next(NAMES), **options) as model:
        for _ in range(2):
            expected = {key: one.tolist() for key, one in step(model).items()}
            client.save(name, path := path.with_stem(str(model.step)))
            saved.append(files.read(path))
    old, new = saved
    slots = tuple(np.concatenate([one[:1024], other[1024:]]) for one, other in zip(new.slots, old.slots, strict=True))
    half = {"slots": slots, "scalars": np.stack([new.scalars[0], old.scalars[1]])}
    files.write(path := tmp_path / "half.npz", replace(old, unfinished=PartialStep(((0, 1),), new.weights), **half))
    client.load(path, replace=True)
    models = [opened(client, name, Change(ranks=2), ranks=2, rank=rank, **options) for rank in range(2)]
    assert [{key: one.tolist() for key, one in own.items()} for own in cluster.together(step, models)] == [expected] * 2


def test_an_elastic_model_keeps_its_ranks(client):
    opened(client, name := next(NAMES), mode=paramserver.bsp(elastic=True), ranks=1).close()
    with pytest.raises(InvalidArgument, match="has the mode ELASTIC"):
        opened(client, name, Change(ranks=2), mode=paramserver.bsp(elastic=True), ranks=2)


def test_a_model_without_a_record_loses_nothing_on_a_guess(client, tmp_path, caplog):
    """Only the layer whose shape differs is reset, until a change has a name."""
    name, old = next(NAMES), Change({"gone": "user"}, ["user"], ["top", "mix"])
    sizes = {"top": 2, "mix.weight": 2, "mix.bias": 1}
    day(client, name, sizes=sizes)
    without_record(client, name, tmp_path / "old.npz")
    assert set(day(client, name, old, sizes=sizes).values()) == {2}
    assert "does not reset 'mix', 'top', 'user'" in caplog.text
    sizes["mix.weight"] = 4
    assert day(client, name, old, sizes=sizes, tables=["user", "city"]) == {"top": 3, "mix.weight": 1, "mix.bias": 1}
    assert client.model(name).tables["user"].lookup([1])[0, 0] < -1
    without_record(client, name, tmp_path / "old.npz")
    assert day(client, name, Change(fresh=["top"], name="now"), sizes=sizes, tables=["user", "city"])["top"] == 1


@pytest.mark.parametrize("local_update", [False, True])
@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.each_value
def test_fresh_and_kept_layers_are_bit_identical_to_unchanged_models(client, kind, local_update):
    """The layers share blocks, and one of them crosses a block's end."""
    sizes, optimizer = {"low": 5, "mid": 1500, "top": 7}, OPTIMIZERS[kind].examples()[-1]
    options = {"optimizer": optimizer, "sizes": sizes, "tables": (), "block_bytes": 4096, "local_update": local_update}
    with opened(client, name := next(NAMES), **options) as model:
        step(model), step(model)
    with opened(client, next(NAMES), **options) as model:
        unchanged = [{name: one.tobytes() for name, one in step(model).items()} for _ in range(4)]
    with opened(client, name, Change(fresh=["mid"]), **options) as model:
        for count in range(2):
            expected = unchanged[count + 2] | {"mid": unchanged[count]["mid"]}
            assert {name: one.tobytes() for name, one in step(model).items()} == expected


def test_a_table_that_joins_shared_storage_trains_as_in_a_new_model(client):
    def shared(names):
        table = paramserver.table(2, paramserver.adam(0.1), max_rows=20, init_scale=0.0)
        return {shared_name(2, names): replace(table, members=tuple(Member(one, 5, 0.0, 1) for one in names))}

    def trained(model, key):
        with model:
            for _ in range(3):
                model.push(rows={model.spec.tables[0].name: ([key], ROW)}).result()
            return model.spec, model.tables[model.spec.tables[0].name].lookup([key]).tolist()

    _, expected = trained(client.model(name := next(NAMES), tables=shared("ab"), rank=0), 0)
    spec, found = trained(client.model(name, tables=shared("abc"), rank=0, change=Change()), 2 << 32)
    assert found == expected == trained(client.model(next(NAMES), paramserver.Spec.of(spec), rank=0), 2 << 32)[1]
    # The first member is now one that is behind itself.
    assert (
        trained(client.model(name, tables=shared("cd"), rank=0, change=Change(remove=["a", "b"])), 1 << 32)[1] == found
    )


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.bsp(elastic=True)], ids=["asp", "elastic"])
def test_one_of_the_workers_with_any_rank_applies_the_change(cluster, client, mode):
    """The earlier worker was killed, so its lease has to expire first."""
    name, options = next(NAMES), {"mode": mode, "rank": "any", "ranks": 4}
    step(opened(old := cluster.connect(), name, **options))
    old.close(release=False)

    def work(_):
        with cluster.connect() as own:
            return opened(own, name, Change(fresh=["top"]), **options).pull()["top"][0]

    assert cluster.together(work, range(3)) == [0, 0, 0]
    assert client.describe(name).generation == 2


def test_of_two_workers_with_different_changes_one_learns_the_cause(cluster, client):
    opened(client, name := next(NAMES), ranks=2).close()

    def work(rank, own):
        return opened(own, name, Change({"user": f"buyer{rank}"}), tables=[f"buyer{rank}"], ranks=2, rank=rank)

    outcomes = [cluster.start_thread(work, rank, cluster.connect()) for rank in range(2)]
    errors = [outcome.exception() for outcome in outcomes]
    (error,) = filter(None, errors)
    assert "there is no table 'user'; there are buyer" in str(error)


def test_half_an_asynchronous_push_does_not_block_a_change(client):
    """In this checkpoint, rank 0 has made two pushes, and rank 1 half a push."""
    client.load(COMPAT / "checkpoint-6-async.npz", name=(name := next(NAMES)))
    with client.model(name) as model:
        spec, before = model.spec, {key: one.tolist() for key, one in model.pull().items()}
    tables = {one.name: one for one in spec.tables} | {"city": TABLE}
    options = {"ranks": spec.ranks, "mode": paramserver.asp(), "optimizer": spec.optimizer, "tables": tables}
    with client.model(name, spec.tensors, initial=dict, rank=1, change=Change(), **options) as model:
        assert ({key: one.tolist() for key, one in model.pull().items()}, model.step) == (before, 1)
        model.push(
            {key: np.zeros_like(one) for key, one in model.pull().items()}, rows={"city": ([1], ROW)}, partial=True
        ).result()
        assert model.tables["city"].contains([1, 2]).tolist() == [True, False]


def test_a_model_that_trains_in_rounds_changes(client):
    name, options = next(NAMES), {"mode": paramserver.rounds(), "rank": None, "tables": ()}
    opened(client, name, **options).close()
    with opened(client, name, Change(fresh=["top"]), sizes={"low": 3, "top": 5}, **options) as model:
        assert model.pull()["top"].shape == (5,)


def test_a_restart_after_deleting_pretrained_rows_is_quiet(client, caplog):
    name, rows = next(NAMES), {"user": (np.arange(9), np.ones((9, 2)))}
    with opened(client, name, initial_rows=rows) as model:
        assert model.tables["user"].delete([3, 3, 50]) == 1
    day(client, name, initial_rows=rows)
    day(client, name, Change(fresh=["top"]), initial_rows=rows)
    assert "initial_rows" not in caplog.text


@pytest.mark.parametrize("copies", [False, True])
def test_a_served_model_follows_an_edit_without_a_step(client, copies):
    def predictor(weights):
        rows = weights.tables["user"].lookup([1]).tolist()
        return lambda _: rows

    with opened(client, name := next(NAMES)) as model:
        step(model)
        subscriber = paramserver.Subscriber(client, name, copy_tables=copies, refresh_interval=0 if copies else 3600)
        served, versions = LoadedVersions(name, predictor, lambda _: None), subscriber.follow(timeout=100)
        served.take(next(versions))
        model.tables["user"].delete([1])
        assert subscriber.lag == 1
        served.take(next(versions))
        assert (served.predict(list)[1], subscriber.lag) == ([[0, 0]], 0)


def test_a_subscriber_lags_behind_a_recreated_model(client):
    day(client, name := next(NAMES))
    (subscriber := paramserver.Subscriber(client, name)).pull()
    client.delete(name)
    opened(client, name).close()
    assert subscriber.lag == 1
