"""`Embedding` and `EmbeddingBag` on real servers, compared with PyTorch's modules and optimizers."""

from __future__ import annotations

import copy
import io
import itertools
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument, NonFinite
from paramserver.torch import DiLoCo, DistributedOptimizer, Embedding, EmbeddingBag, attach_tables
from tests.adapters.devices import DEVICE

ROWS, DIM = 40, 4
ALL = torch.arange(ROWS, device=DEVICE)
NAMES = (f"embeddings-{number}" for number in itertools.count())

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")


@pytest.fixture(scope="module")
def client(servers):
    with paramserver.connect(servers, timeout=100) as connected:
        yield connected


class Net(nn.Module):
    def __init__(self, ours, bag=False, dense=True, **options):
        super().__init__()
        torch.manual_seed(0)
        kind = ((nn.Embedding, nn.EmbeddingBag), (Embedding, EmbeddingBag))[ours][bag]
        self.ids = kind.from_pretrained(
            torch.randn(ROWS, DIM), freeze=False, **options, **{"buckets": 8} if ours else {}
        )
        self.head = nn.Linear(DIM, 1) if dense else nn.Identity()
        self.to(DEVICE)

    def forward(self, *inputs):
        return (self.head(self.ids(*inputs)) - 1).square().mean()


def keys_of(seed, shape=(6, 3)):
    return torch.randint(ROWS // 2 + seed % 3 * 10, shape, generator=torch.Generator().manual_seed(seed)).to(DEVICE)


def sgd(net):
    return torch.optim.SGD(net.parameters(), lr=0.1)


def adagrad(net):
    return torch.optim.Adagrad(net.parameters(), lr=0.1, initial_accumulator_value=0.1)


def standard_step(net, optimizer, step):
    optimizer.zero_grad()
    net(keys_of(step)).backward()
    optimizer.step()


def distributed(client, stock, net, **options):
    return DistributedOptimizer(stock, net, servers=client, **{"name": next(NAMES), **options})


def assert_same(optimizer, ours, theirs):
    torch.testing.assert_close(optimizer.model.tables["ids"].lookup(ALL), theirs.ids.weight.detach())
    torch.testing.assert_close(ours.head.state_dict(), theirs.head.state_dict())


def compare(client, loop=standard_step, make=adagrad, **options):
    """Run `loop` for four steps with our module and with PyTorch's, and assert that the weights match."""
    ours, theirs = Net(True, **options), Net(False, **options)
    before, stock = theirs.ids.weight.detach().clone(), make(theirs)
    with distributed(client, make(ours), ours) as optimizer:
        for step in range(4):
            loop(ours, optimizer, step)
            loop(theirs, stock, step)
        assert_same(optimizer, ours, theirs)
    assert not torch.equal(before, theirs.ids.weight)


@pytest.mark.parametrize("options", [{"dense": False}, {"padding_idx": -35}, {"scale_grad_by_freq": True}], ids=str)
@pytest.mark.cuda
def test_embedding_matches_pytorch(client, options):
    compare(client, **options)


@pytest.mark.parametrize(("mode", "last"), [("sum", True), ("mean", False), ("max", False)])
@pytest.mark.cuda
def test_embedding_bag_matches_pytorch(client, mode, last):
    """Training with offsets, empty bags, padding and per-sample weights gives the same rows as PyTorch."""

    def loop(net, optimizer, step):
        keys, offsets = keys_of(step, (30,)), torch.tensor([0, 4, 4, 11, 30], device=DEVICE)
        keys[2] = 5
        weights = torch.linspace(-1, 2, 30, device=DEVICE) if mode == "sum" else None
        optimizer.zero_grad()
        (net(keys, offsets, weights) + net(keys_of(step).int()) + net(keys[:0], offsets[:2] * 0)).backward()
        optimizer.step()

    compare(client, loop, bag=True, mode=mode, include_last_offset=last, padding_idx=5)


def accumulating(net, optimizer, step):
    for micro in range(3):
        (net(keys_of(3 * step + micro)) / 3).backward()
    optimizer.step()
    net.zero_grad(set_to_none=step % 2 == 0)


def evaluating(net, optimizer, step):
    net(keys_of(99)).backward()
    optimizer.zero_grad()
    loss = checkpoint(net, keys_of(step), use_reentrant=False)
    with torch.no_grad():
        assert not net.ids(ALL).requires_grad
    net(ALL)  # has no backward pass
    loss.backward()
    optimizer.step()


def perturbing(net, optimizer, step):
    """Like adversarial training, which differentiates with respect to the rows before the step's backward pass."""
    optimizer.zero_grad()
    rows = net.ids(keys_of(step))
    (direction,) = torch.autograd.grad(net.head(rows).square().mean(), rows)
    net.head(rows + direction.sign()).square().mean().backward(inputs=list(net.parameters()))
    optimizer.step()


def freezing(net, optimizer, step):
    net.ids.requires_grad_(step != 1)
    net.head.requires_grad_(step != 2)
    standard_step(net, optimizer, step)


@pytest.mark.parametrize("loop", [accumulating, evaluating, perturbing, freezing])
@pytest.mark.cuda
def test_training_loops_behave_as_with_pytorch(client, loop):
    compare(client, loop)


@pytest.mark.parametrize("own", [False, True])
def test_a_table_follows_the_schedule_of_its_group_like_sparse_adam(client, own):
    """With a schedule per group, the rows match SparseAdam. Changing betas that the table inherited raises."""
    ours, theirs = Net(True, **{"optimizer": paramserver.adam(0.05)} if own else {}), Net(False, sparse=True)
    groups = [{"params": ours.head.parameters()}, {"params": ours.ids.parameters(), "lr": 0.5 if own else 0.05}]
    stocks = [torch.optim.Adam(theirs.head.parameters(), 0.01), torch.optim.SparseAdam(theirs.ids.parameters(), 0.05)]
    factors = [lambda step: 0.9**step, lambda step: 1 / (1 + step)]
    with distributed(client, torch.optim.Adam(groups, 0.01), ours) as optimizer:
        schedulers = list(
            map(torch.optim.lr_scheduler.LambdaLR, (optimizer, *stocks), (factors, *factors), strict=False)
        )
        for step in range(4):
            for net in (ours, theirs):
                net.zero_grad(set_to_none=False)  # Adam must not move the rows of earlier steps
                net(keys_of(step)).backward()
            for optimizer_or_scheduler in (optimizer, *stocks, *schedulers):
                optimizer_or_scheduler.step()
        assert_same(optimizer, ours, theirs)
        optimizer.param_groups[1]["betas"] = (0.5, 0.9)
        if not own:
            with pytest.raises(FailedPrecondition, match="only its rate can change"):
                standard_step(ours, optimizer, 4)


@pytest.mark.parametrize("scheduler_first", [False, True])
def test_one_cycle_uses_the_tables_own_rate_as_its_peak(client, scheduler_first):
    """A table has its own rate of 2.0 under OneCycleLR. It matches a PyTorch schedule that peaks at 2.0."""

    def one_cycle(optimizer, peak):
        return torch.optim.lr_scheduler.OneCycleLR(optimizer, peak, total_steps=10, cycle_momentum=False)

    ours, theirs = Net(True, dense=False, optimizer=paramserver.sgd(2.0)), Net(False, dense=False)
    wrapped, stock = torch.optim.AdamW(ours.parameters()), sgd(theirs)
    scheduler, reference = one_cycle(wrapped, 0.1) if scheduler_first else None, one_cycle(stock, 2.0)
    with distributed(client, wrapped, ours) as optimizer:
        scheduler = scheduler or one_cycle(optimizer, 0.1)
        for step in range(4):
            standard_step(ours, optimizer, step)
            standard_step(theirs, stock, step)
            scheduler.step()
            reference.step()
        assert_same(optimizer, ours, theirs)


@pytest.mark.parametrize("dense", [True, False])
@pytest.mark.cuda
def test_two_ranks_clip_the_mean_and_skip_an_overflow_in_a_table(client, dense):
    """One rank's table gradient overflows in step 1. The rows and norm match a clipped reference that omits that
    step.
    """
    name, theirs = next(NAMES), Net(False, dense=dense)
    stock = sgd(theirs)
    for step in (0, 2, 3):
        stock.zero_grad()
        ((theirs(keys_of(2 * step)) + theirs(keys_of(2 * step + 1))) / 2).backward()
        norm = nn.utils.clip_grad_norm_(theirs.parameters(), 0.1)
        stock.step()

    nets = [Net(True, dense=dense) for _ in range(2)]  # not in the threads, which share the random generator

    def train(rank):
        ours, scaler = nets[rank], torch.amp.GradScaler(DEVICE)
        with distributed(client, sgd(ours), ours, name=name, rank=rank, ranks=2, max_grad_norm=0.1) as optimizer:
            for step in range(4):
                optimizer.zero_grad()
                loss = ours(keys_of(2 * step + rank))
                scaler.scale(loss + ours.ids(ALL).sum() * 1e38 if (step, rank) == (1, 1) else loss).backward()
                if step == 3:
                    scaler.unscale_(optimizer)
                scaler.step(optimizer)
                scaler.update()
            assert optimizer.grad_norm == pytest.approx(float(norm), rel=1e-5)
            assert_same(optimizer, ours, theirs)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, (0, 1)))


@pytest.mark.parametrize("dense", [True, False])
@pytest.mark.rotating(1)
def test_a_tracked_run_resumes_with_identical_results(client, dense):
    """A run with random keys and a scheduler stops in step 1. It resumes with identical losses and rows."""

    def train(name, stop=None):
        net, losses = Net(True, dense=dense), {}
        with distributed(client, adagrad(net), net, name=name) as optimizer:
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
            optimizer.track(scheduler=scheduler)
            for step in optimizer.model.steps(4):
                optimizer.zero_grad()
                loss = net(torch.randint(ROWS, (20,)))
                loss.backward()
                optimizer.step()
                losses[step] = loss.item()
                if step == stop:
                    break
                scheduler.step()
            return losses, net.ids(ALL).tolist()

    (losses, rows), name = train(next(NAMES)), next(NAMES)
    train(name, stop=1)
    assert train(name) == ({step: losses[step] for step in (1, 2, 3)}, rows)


def test_table_with_arbitrary_keys_trains_and_can_be_attached_to_a_copy(client):
    """Extreme 64-bit keys are trained once they are admitted, and the padding row stays zero.

    A copy without the rows works after `attach_tables`.
    """
    net = nn.ModuleDict({"ids": Embedding(None, DIM, padding_idx=-1, max_rows=100, admit_after=2, init_scale=0.0)})
    keys = torch.tensor([-(2**63), 2**63 - 1, -1, -1, 7])
    with distributed(client, paramserver.sgd(1.0), net.named_parameters()) as optimizer:
        with pytest.raises(InvalidArgument, match="table 'ids': expected a gradient"):
            optimizer.step()
        (net["ids"](keys).sum() + net["ids"](keys[:2]).sum()).backward()
        optimizer.step()
        assert net["ids"](keys)[:, 0].tolist() == [-2, -2, 0, 0, 0]
        with paramserver.torch.without_rows():
            serving = copy.deepcopy(net)
        with pytest.raises(FailedPrecondition, match="not connected"):
            serving["ids"](keys)
        dense = net.state_dict()
        with pytest.raises(RuntimeError, match=r"ids\.weight .*optimizer\.model\.save.*strict=False"):
            serving.load_state_dict(dense)
        attach_tables(serving, optimizer.model.tables)
        serving.load_state_dict(dense)
        assert torch.equal(serving["ids"](keys), net["ids"](keys))
        assert optimizer.model.tables["ids"].lookup([-1]).tolist() == [[0] * DIM]


def test_a_save_or_copy_that_would_lack_the_rows_raises(client):
    """That holds during training and afterwards. Other uses of the state dict work, as does `without_rows`."""
    saves = [
        lambda: torch.save(net.state_dict(), io.BytesIO()),
        lambda: torch.save({key: one.detach().cpu().clone() for key, one in net.state_dict().items()}, io.BytesIO()),
        lambda: safetensors.torch.save(net.state_dict()),
        lambda: [one.cpu().numpy() for one in net.state_dict().values()],
        lambda: copy.deepcopy(net.state_dict()),
        lambda: torch.save(net, io.BytesIO()),
        lambda: copy.deepcopy(net),
    ]

    def check():
        for save in saves:
            with pytest.raises(FailedPrecondition, match=r"would lack the rows.*model\.save.*to_plain.*without_rows"):
                save()
        assert sum(one.numel() for one in net.state_dict().values()) == DIM + 1
        assert not net.load_state_dict(net.state_dict(), strict=False).unexpected_keys
        with paramserver.torch.without_rows():
            assert list(net.state_dict()) == ["1.weight", "1.bias"]
            for save in saves:
                save()

    net = nn.Sequential(Embedding(ROWS, DIM), nn.Linear(DIM, 1))
    for save in saves:  # A new module has no rows to lose.
        save()
    with distributed(client, sgd(net), net):
        check()
    check()


def test_mistakes_in_a_step_are_rejected_and_training_continues(client):
    """Each of eight mistakes raises and is followed by a valid step. The final weights match PyTorch."""
    ours, theirs = Net(True), Net(False)
    stock = sgd(theirs)

    def clip():
        ours(ALL).backward()
        nn.utils.clip_grad_norm_(ours.ids.parameters(), 0.01)
        optimizer.step()

    def overflow():
        (ours(ALL) + ours.ids(ALL).sum() * torch.inf).backward()
        optimizer.step()

    mistakes = [
        (IndexError, "key 40 is out of range", lambda: ours(ALL + 1)),
        (InvalidArgument, "received torch.float32", lambda: ours(ALL.float())),
        (FailedPrecondition, "max_grad_norm", clip),
        (NonFinite, "in table 'ids'", overflow),
        (
            InvalidArgument,
            "placeholder",
            lambda: sum(parameter.square().sum() for parameter in ours.parameters()).backward(),
        ),
        (
            InvalidArgument,
            "autograd.grad",
            lambda: torch.autograd.grad(ours(ALL), [*ours.parameters()], allow_unused=True),
        ),
        (
            RuntimeError,
            r"ids\.weight .*client\.load",
            lambda: ours.load_state_dict(ours.head.state_dict(prefix="head.")),
        ),
        (FailedPrecondition, "still open", lambda: distributed(client, sgd(ours), ours)),
    ]
    with distributed(client, sgd(ours), ours) as optimizer:
        for step, (kind, message, mistake) in enumerate(mistakes):
            optimizer.zero_grad()
            with pytest.raises(kind, match=message):
                mistake()
            standard_step(ours, optimizer, step)
            standard_step(theirs, stock, step)
        assert_same(optimizer, ours, theirs)


def test_unsupported_embedding_usage_is_rejected(client):
    """Each unsupported option, optimizer, attachment or direct weight access raises an error that names the cause."""
    net = Net(True)
    for message, attempt in {
        "max_norm": lambda: Embedding(10, 2, max_norm=1.0),
        "scale_grad_by_freq": lambda: EmbeddingBag(10, 2, scale_grad_by_freq=True),
        "would expire": lambda: Net(True, padding_idx=0, expire_after_steps=5),
        "max_rows is missing": lambda: EmbeddingBag(None, 2),
        "no weight matrix": lambda: setattr(net.ids, "weight", net.head.weight),
        "SGD with momentum": lambda: distributed(client, torch.optim.SGD(net.parameters(), 0.1, 0.9), net),
        "AdamW with weight decay": lambda: distributed(client, torch.optim.AdamW(net.parameters()), net),
        "only embedding tables, so it cannot store 'head.weight'": lambda: distributed(client, sgd(net.ids), net),
        "as SparseAdam does": lambda: distributed(client, torch.optim.SparseAdam(net.parameters()), net),
        "'ids' has no optimizer": lambda: distributed(client, sgd(net.head), net),
        "which DiLoCo does not": lambda: DiLoCo(net, sgd(net), name="never", servers=client),
        "or a process group does not": lambda: distributed(client, sgd(net), net, process_group=object()),
        "no table 'ids' of width 4": lambda: attach_tables(net, {}),
        "the module has no tables": lambda: attach_tables(Net(False), {}),
        "pass weights.tables": lambda: attach_tables(net, net.head.state_dict()),
    }.items():
        with pytest.raises(InvalidArgument, match=message):
            attempt()
    with pytest.raises(AttributeError, match="from_pretrained"):
        nn.init.normal_(net.ids.weight)
    with pytest.raises(RuntimeError, match=r"ids\.weight cannot be loaded"):
        net.load_state_dict(Net(False).state_dict(), strict=False)


def test_a_schedule_does_not_shrink_an_ftrl_table(client):
    """An FTRL row converges to 3. It stays there when the scheduler cuts the rate by a factor of 1,000."""
    net = nn.ModuleDict({"ids": Embedding(1, 1, optimizer=paramserver.ftrl(1.0))})
    with distributed(client, sgd(net), net) as optimizer:
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, 0.1 ** (step - 30)))
        for _ in range(34):
            optimizer.zero_grad()
            (net["ids"](ALL[:1]) - 3).square().sum().backward()
            optimizer.step()
            scheduler.step()
        assert net["ids"](ALL[:1]).item() == pytest.approx(3, abs=0.05)


def test_a_frozen_table_does_not_expire(client):
    net = Net(True, expire_after_steps=2)
    net.ids.requires_grad_(False)
    with distributed(client, sgd(net), net) as optimizer:
        for step in range(4):
            standard_step(net, optimizer, step)
        assert torch.equal(net.ids(ALL), Net(False).ids.weight)


@pytest.mark.parametrize("start", ["random", "expiring", "initial_rows", "pretrained"])
def test_the_padding_row_is_the_same_in_training_and_serving(client, start):
    """The padding row keeps its initial value, and the trainer, a serving copy and a direct lookup all agree."""

    def plain(**options):
        return nn.ModuleDict({"ids": Embedding(ROWS, DIM, padding_idx=3, **options)})

    rows = torch.ones(ROWS, DIM)
    net = plain(expire_after_steps=2) if start == "expiring" else plain()
    if start == "pretrained":
        net["ids"] = Embedding.from_pretrained(rows, freeze=False, padding_idx=3)
    options = {"initial_rows": {"ids": (ALL, rows)}} if start == "initial_rows" else {}
    with distributed(client, sgd(net), net, **options) as optimizer:
        for _ in range(4):
            optimizer.zero_grad()
            net["ids"](ALL).sum().backward()
            optimizer.step()
        attach_tables(serving := plain(), optimizer.model.tables)
        trained = net["ids"](ALL).detach()
        assert trained[3].tolist() == [float(start == "pretrained")] * DIM
        assert torch.equal(serving["ids"](ALL), trained)
        assert torch.equal(optimizer.model.tables["ids"].lookup(ALL), trained)


def test_a_padding_key_without_a_row_is_served_as_zeros(client):
    model = client.model(next(NAMES), tables={"ids": paramserver.table(DIM, paramserver.sgd(0.1), max_rows=ROWS)})
    attach_tables(net := nn.ModuleDict({"ids": Embedding(ROWS, DIM, padding_idx=3)}), model.tables)
    assert net["ids"](ALL).any(dim=1).tolist() == [key != 3 for key in range(ROWS)]


@pytest.mark.parametrize("bag", [False, True])
def test_initializing_a_table_like_a_dense_layer_raises(client, bag):
    """Initializing through apply() raises, but freezing works.

    Initializing the placeholder parameter raises too, unless the script has chosen the initial rows.
    """

    def by_class(module):
        if isinstance(module, nn.Embedding | nn.EmbeddingBag):
            module.weight.data.normal_()
            module.weight.data[ROWS - 1].zero_()

    def by_attribute(module):
        if hasattr(module, "weight"):
            nn.init.zeros_(module.weight)

    def freeze(module):
        if isinstance(module, nn.Embedding | nn.EmbeddingBag):
            module.weight.requires_grad = False

    net = Net(True, bag)
    for initialize in (by_class, by_attribute, lambda module: getattr(module, "reset_parameters", int)()):
        with pytest.raises(InvalidArgument, match=r"apply\(\) cannot initialize Embedding.*init_scale"):
            net.apply(initialize)
    assert not net.apply(freeze).ids.touched.requires_grad
    assert not hasattr(net.ids, "weight")
    new, scaled = (nn.ModuleDict({"ids": type(net.ids)(ROWS, DIM, init_scale=scale)}) for scale in (None, 0.5))
    for parameter in (*net.parameters(), *new.parameters(), *scaled.parameters()):
        nn.init.normal_(parameter)
    with pytest.raises(InvalidArgument, match="table 'ids' was initialized, but it is only a placeholder"):
        distributed(client, sgd(new), new)
    for chosen in (net, scaled):
        distributed(client, sgd(chosen), chosen).close()


def test_class_pickled_by_an_earlier_release_still_loads():
    assert pickle.loads(b"cparamserver.worker.pytorch.embeddings\nEmbeddingBag\n.") is EmbeddingBag


WRITES = {
    "method": lambda one: one.add_(0.05 * one.grad),
    "data": lambda one: one.data.clamp_(-1, 1),
    "detached": lambda one: one.detach().mul_(0.5),
    "assignment": lambda one: setattr(one, "data", one.data + one.grad),
    "initializer": nn.init.zeros_,
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_to_the_placeholder_names_the_table(client, write):
    net = nn.ModuleDict({"words": Embedding(ROWS, DIM)}).to(DEVICE)
    (placeholder,) = net.parameters()
    with DistributedOptimizer(
        torch.optim.SGD(net.parameters(), 0.1), net, name=next(NAMES), servers=client
    ) as optimizer:
        net.words(ALL).sum().backward()
        with torch.no_grad(), pytest.raises(InvalidArgument, match="writes to the parameter of table 'words'"):
            WRITES[write](placeholder)
        optimizer.step()
    assert type(placeholder) is nn.Parameter
