"""The rates and optimizers that a model reports for its tables are the applied ones."""

import asyncio

import pytest

import paramserver
from paramserver import Change, errors
from paramserver.cli.models.models import _described
from paramserver.worker.checkpoint.load import Loader
from paramserver.worker.cluster.catalogue import Catalogue
from tests.process.online_helpers import table


def opened(client, mode, change=None, **rates):
    tables = {name: table(paramserver.sgd(rate)) for name, rate in rates.items()}
    return client.model("rates", tables=tables, mode=mode, rank=0, ranks=1, change=change)


def applied_rates(model):
    """Measure each table's rate: a gradient of -1 moves a new row by it."""
    key = model.step
    model.push(rows=dict.fromkeys(model.tables, ([key], [[-1.0]]))).result()
    return pytest.approx({name: float(one.lookup([key])[0, 0]) for name, one in model.tables.items()})


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.bsp()], ids=str)
def test_a_change_of_one_table_keeps_the_rates_of_the_others(client, mode):
    with opened(client, mode, ads=0.1, users=0.2) as model:
        model.set_learning_rate(0.05)
        assert applied_rates(model) == {"ads": 0.05, "users": 0.1}
    with opened(client, mode, changes := [Change(name="slower")], ads=0.01, users=0.2) as model:
        assert applied_rates(model) == {"ads": 0.005, "users": 0.1}
    assert "(tables: ads 0.005, users 0.1)" in _described(client.describe("rates"))
    with opened(client, mode, [*changes, Change(remove=["ads"])], users=0.2) as model:
        assert applied_rates(model) == {"users": 0.1}


def test_a_set_rate_has_no_ratio_to_a_rate_of_zero(client):
    mode, change = paramserver.asp(), Change(name="thawed")
    with opened(client, mode, ads=0.0, users=0.2) as model:
        model.set_learning_rate(0.05)
    with pytest.raises(errors.InvalidArgument, match=r"call set_learning_rate\(0\) first"):
        opened(client, mode, change, ads=0.1, users=0.2)
    client.model("rates").set_learning_rate(0)
    assert applied_rates(opened(client, mode, change, ads=0.1, users=0.2)) == {"ads": 0.1, "users": 0.2}


def test_a_model_of_tables_is_listed_with_their_optimizers(client):
    adagrad, ftrl = paramserver.adagrad(0.5), paramserver.ftrl(0.1)
    client.model("one", tables={"a": table(adagrad), "b": table(adagrad)}, rank=0)
    client.model("two", tables={"a": table(adagrad), "b": table(ftrl)}, rank=0)
    one, two = (summary.optimizer for summary in client.models())
    assert (one.startswith("Adagrad(learning_rate=0.5"), two) == (True, "per table: adagrad, ftrl")


def test_a_rate_that_is_set_during_a_change_is_not_lost(client, monkeypatch):
    mode, run = paramserver.asp(), Loader.run
    opened(client, mode, ads=0.1).close()
    old = client.describe("rates")

    async def set_rate_first(loader, *arguments, **options):
        monkeypatch.setattr(Loader, "run", run)
        await loader._catalogue.set_learning_rate(old, 0.05, None)
        return await run(loader, *arguments, **options)

    monkeypatch.setattr(Loader, "run", set_rate_first)
    with pytest.raises(errors.FailedPrecondition, match="learning rate"):
        opened(client, mode, Change(), ads=0.1, users=0.2)
    assert applied_rates(opened(client, mode, Change(), ads=0.1, users=0.2)) == {"ads": 0.05, "users": 0.1}


def test_a_rate_that_a_change_can_no_longer_notice_is_not_acknowledged(cluster, client, monkeypatch):
    mode, real, setting = paramserver.asp(), Catalogue.open, []
    opened(client, mode, ads=0.1).close()
    operator = cluster.connect().model("rates")

    async def set_rate_first(catalogue, model, epoch, replaces=None):
        setting.append(cluster.start_thread(operator.set_learning_rate, 0.05))
        while not (await catalogue.describe_again(replaces)).rates:
            pass
        await asyncio.sleep(1)
        return await real(catalogue, model, epoch, replaces)

    monkeypatch.setattr(Catalogue, "open", set_rate_first)
    opened(client, mode, Change(), ads=0.1, users=0.2)
    assert isinstance(setting[0].exception(), errors.FailedPrecondition)
