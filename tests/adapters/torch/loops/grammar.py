"""Generates training loops from a seed, as source code for DDP and for `DistributedOptimizer`.

The loops are source code because the adapter looks at the call stack, and because a failure can then be read.
"""

from __future__ import annotations

import random
import textwrap
from typing import NamedTuple

STEPS = 6
BATCHES = 3
"""The batches per epoch of a tracked loader."""


class Update(NamedTuple):
    """How a loop computes and makes the steps of one optimizer."""

    optimizer: str = "sgd"
    repeats: int = 1
    """The steps per iteration."""
    unrolled: bool = False
    """Whether each of those steps has its own lines, instead of an inner loop."""
    passes: int = 1
    no_sync: bool = False
    zero: str = "optimizer"
    extra_pass: str = ""
    rate: str = ""
    clip: str = ""
    skip: str = ""
    stops_early: bool = False
    """Whether the inner loop ends once the weights have moved far enough, as with PPO's limit on the KL divergence."""

    @property
    def works_after_step(self) -> bool:
        return self.repeats > 1 or self.extra_pass == "trailing"


class Loop(NamedTuple):
    form: str = "steps"
    net: Update = Update()
    critic: Update | None = None
    critic_place: str = "before"
    crossing: bool = False
    """Whether the loss of `net` also gives the critic gradients, as in a GAN."""
    scaler: str = ""
    nan_at: int = 0
    """The number of the batch that has a NaN on rank 1, or 0."""
    target: str = ""
    """A tracked copy of the weights that follows each step, and is part of the loss."""
    gathers: str = ""
    """The size of the values that each iteration gathers first. "large" ones exceed the tracked state's limit."""
    overlap: bool = True
    local_update: bool = False
    update_on: str = "servers"
    blocks: bool = False
    lagging: int | None = None

    @property
    def updates(self) -> list[Update]:
        return [self.net] + [self.critic] * (self.critic is not None)

    @property
    def decides_per_rank(self) -> bool:
        """Whether a rank may skip a step that the other one makes, because it judges its own gradient."""
        return self.update_on == "servers" and bool(self.nan_at) and self.net.skip in ("guard", "catch")

    @property
    def may_lose_phase(self) -> bool:
        """Whether a restarted rank may make other steps in the repeated iteration than the other rank has made."""
        inner_loop = self.net.repeats > 1 and not self.net.unrolled
        return (inner_loop and self.form == "unmarked") or any(one.stops_early for one in self.updates)


def generate(seed: int) -> Loop:
    rng = random.Random(seed)

    def pick(usual, *others, chance=0.35):
        return rng.choice(others) if rng.random() < chance else usual

    def update(clips: float) -> Update:
        return Update(
            optimizer=rng.choice(["sgd", "adam"]),
            repeats=pick(1, 2, 2, 3, 4, chance=0.25),
            unrolled=pick(False, True, chance=0.5),
            passes=pick(1, 2, 3),
            no_sync=pick(False, True, chance=0.5),
            zero=pick("optimizer", "module", "module", "in place", "in place", "after", "after", "never", chance=0.5),
            extra_pass=pick("", "discarded", "discarded once on rank 1", "trailing", "sam", chance=0.25),
            rate=pick("", "scheduler", "scheduler", "before", "between", "between once", chance=0.7),
            clip=pick("", "option", "option", "option", "norm", "data", chance=clips),
            skip=pick("", "counter", chance=0.15),
            stops_early=pick(False, True, chance=0.5),
        )

    update_on = pick("servers", "workers")
    loop = Loop(
        form=pick("steps", "begin_step", "unmarked", "epochs", chance=0.5),
        net=update(0.35),
        critic=update(0.1) if rng.random() < (0.35 if update_on == "servers" else 0.03) else None,
        critic_place=pick("before", "after", "sometimes", chance=0.5),
        crossing=pick(False, True, chance=0.5),
        scaler=pick("", "step", "unscale", chance=0.25),
        nan_at=pick(0, *range(1, STEPS), chance=0.3),
        target=pick("", "small", "small", "small", "large", chance=0.4),
        gathers=pick("", "small", "small", "large", chance=0.3),
        overlap=pick(True, False, chance=0.2),
        local_update=update_on == "servers" and pick(False, True, chance=0.25),
        update_on=update_on,
        blocks=pick(False, True, chance=0.7),
        lagging=pick(None, 0, 1, chance=0.5),
    )
    if (loop.form == "unmarked" and loop.critic) or (loop.form == "epochs" and loop.net.works_after_step):
        # Such a loop is rejected in its first iteration, so a few of them are enough.
        loop = loop._replace(form=pick("steps", loop.form, chance=0.25))
    if loop.nan_at and not loop.scaler:
        loop = loop._replace(net=loop.net._replace(skip=pick("", "guard", "catch", "policy", "nan_to_num", chance=0.9)))
    return _meaningful(loop)


def _meaningful(loop: Loop) -> Loop:
    """Remove the combinations that DDP cannot run, or for which no result would be right."""

    def fitted(update: Update) -> Update:
        if update.zero in ("after", "never") and (update.extra_pass or update.skip or loop.nan_at):
            update = update._replace(zero="optimizer")  # The script would train on the gradients that it means to drop.
        if loop.scaler or loop.nan_at:
            update = update._replace(extra_pass=update.extra_pass.replace("sam", ""))
        if update.zero == "never" and (loop.scaler or update.clip):
            update = update._replace(zero="module")
        if update.extra_pass == "discarded once on rank 1" and loop.update_on == "workers":
            update = update._replace(extra_pass="discarded")  # As under DDP, every rank must make each pass.
        return update._replace(stops_early=update.stops_early and update.repeats > 1 and not update.unrolled)

    loop = loop._replace(net=fitted(loop.net), critic=loop.critic and fitted(loop.critic))
    if loop.critic and loop.critic.zero in ("after", "never"):
        loop = loop._replace(crossing=loop.crossing and not loop.scaler and not loop.nan_at)
    if loop.critic and loop.crossing and loop.critic.zero in ("after", "never"):
        # The critic would keep the gradient of a pass that only rank 1 makes, and that DDP cannot make.
        net = loop.net._replace(extra_pass=loop.net.extra_pass.removesuffix(" once on rank 1"))
        loop = loop._replace(net=net, critic=loop.critic._replace(clip=""))
    if loop.gathers == "large" and all(one.repeats == 1 for one in loop.updates):
        loop = loop._replace(gathers="small")  # Only an iteration with several steps stores its gathers.
    return loop


def source(loop: Loop, *, ported: bool) -> str:
    """Return a module whose `train(job)` runs the loop. `ranks.Rank` describes `job`."""
    names = ["net", "critic"][: len(loop.updates)]
    lines = ["torch.manual_seed(0)", "seen = {'batches': 0, 'iterations': 0, 'made': 0}", "tracked = {'seen': seen}"]
    for name, update in zip(names, loop.updates, strict=True):
        lines += [f"{name} = job.network()", f"{name}_call, for_{name} = job.wrap({name!r}, {name})"]
        if update.rate == "scheduler":
            lines += [f"tracked['{name}_rate'] = {name}_rate = torch.optim.lr_scheduler.ExponentialLR(for_{name}, 0.8)"]
    if loop.scaler:
        lines += ["tracked['scaler'] = scaler = torch.amp.GradScaler('cpu', init_scale=64.0, growth_interval=3)"]
    lines += [f"tracked['target'] = target = job.target({names[-1]})" if loop.target else "target = None"]
    if loop.form == "epochs":
        lines += ["tracked['loader'] = loader = job.loader()"]
    lines += ["torch.manual_seed(1 + job.rank)", *["for_net.track(**tracked)"] * ported]
    head = _head(loop, ported)
    body = ["job.reach()", "seen['iterations'] += 1"]
    if loop.gathers:
        body += ["job.gather(for_net, seen['iterations'])"]
    parts = [_steps("net", loop.net, loop, ported)]
    if loop.critic:
        critic = _steps("critic", loop.critic, loop, ported)
        critic = _block("if seen['iterations'] % 2:", critic) if loop.critic_place == "sometimes" else critic
        parts.insert(loop.critic_place == "after", critic)
    body += [line for part in parts for line in part]
    lines += _block(head[0], head[1:] + _indented(body) if loop.form == "epochs" else head[1:] + body)
    lines += [f"return job.result([{', '.join(names)}], seen)"]
    return "\n".join(["import torch", "from paramserver.errors import NonFinite", *_block("def train(job):", lines)])


def _head(loop: Loop, ported: bool) -> list[str]:
    if loop.form == "epochs":
        return [f"for epoch in {'for_net.epochs' if ported else 'range'}({STEPS // BATCHES}):", "for _ in loader:"]
    if not ported:
        return [f"while seen['made'] < {STEPS}:"]
    if loop.form == "steps":
        return [f"for step in for_net.model.steps({STEPS}):"]
    return [f"while for_net.model.step < {STEPS}:", *["for_net.begin_step()"] * (loop.form == "begin_step")]


def _steps(name: str, update: Update, loop: Loop, ported: bool) -> list[str]:
    lines = _gradients(name, update, loop, ported) + _step(name, update, loop, ported)
    if update.unrolled or update.repeats == 1:
        return lines * update.repeats
    if update.stops_early:
        lines += _block(f"if job.has_moved({name}, start):", ["break"])
    start = [f"start = job.weights({name})"] * update.stops_early
    return start + _block(f"for _ in range({update.repeats}):", lines)


def _gradients(name: str, update: Update, loop: Loop, ported: bool) -> list[str]:
    def backward(inputs: str) -> str:
        critic = ", critic_call" if name == "net" and loop.critic and loop.crossing else ""
        loss = f"job.loss({inputs}, target, {name}_call{critic})"
        return f"{f'scaler.scale({loss})' if loop.scaler else loss}.backward()"

    zero = {"module": f"{name}.zero_grad()", "in place": f"for_{name}.zero_grad(set_to_none=False)"}
    zeroing = [] if update.zero in ("after", "never") else [zero.get(update.zero, f"for_{name}.zero_grad()")]
    lines = list(zeroing)
    if update.extra_pass == "discarded":
        lines += [backward("job.batch()"), "job.reach()", *zeroing]
    elif update.extra_pass == "discarded once on rank 1" and ported:
        lines += _block("if job.rank and seen['iterations'] == 2:", [backward("job.fixed_batch()"), *zeroing])
    elif update.extra_pass == "sam":
        lines += [backward("job.batch()"), f"original = job.ascend({name})", *zeroing]
    if update.rate == "before":
        lines += [f"for_{name}.param_groups[0]['lr'] = 0.05 / (1 + seen['made'])"]
    for number in range(1, update.passes + 1):
        one = [backward("job.batch(seen)" if name == "net" else "job.batch()"), "job.reach()"]
        local = update.no_sync and number < update.passes
        lines += _block(f"with {f'for_{name}' if ported else f'{name}_call'}.no_sync():", one) if local else one
    if update.extra_pass == "sam":
        lines += [f"job.descend({name}, original)"]
    lines += ["job.lag()"]
    rate = f"for_{name}.param_groups[0]['lr'] = 0.05 / (1 + seen['made'])"
    if update.rate.startswith("between"):
        lines += [rate] if update.rate == "between" else _block("if seen['made'] == 3:", [rate])
    return lines


def _step(name: str, update: Update, loop: Loop, ported: bool) -> list[str]:
    before, optimizer = [], f"for_{name}"
    if loop.scaler == "unscale" or (loop.scaler and update.clip):
        before += [f"scaler.unscale_({optimizer})"]
    if update.skip == "nan_to_num":
        before += _block(f"for one in {name}.parameters():", ["one.grad.nan_to_num_(0.0, 0.0, 0.0)"])
    if update.clip == "norm" or (update.clip == "option" and not ported):
        before += [f"torch.nn.utils.clip_grad_norm_({name}.parameters(), 0.2)"]
    elif update.clip == "data":
        before += _block(f"for one in {name}.parameters():", ["one.grad.data.clamp_(-0.02, 0.02)"])
    step = [f"scaler.step({optimizer})", "job.reach()", "scaler.update()"] if loop.scaler else [f"{optimizer}.step()"]
    after = ["job.reach()", *["seen['made'] += 1"] * (name == "net")]
    if update.extra_pass == "trailing":
        after += [f"job.loss(job.batch(), target, {name}_call).backward()", "job.lag()"]
    after += [f"{name}_rate.step()"] * (update.rate == "scheduler")
    after += [f"target.follow({name})"] * (bool(loop.target) and (name == "critic" or not loop.critic))
    after += [f"{optimizer}.zero_grad()"] * (update.zero == "after")
    if update.skip == "policy" and not ported:
        step = _block(f"if job.is_finite({name}):", step)
    if update.skip == "catch" and ported:
        caught = _block("except NonFinite as error:", ["job.caught(error)"])
        return before + _block("try:", step) + caught + _block("else:", after)
    if update.skip in ("guard", "catch"):
        return _block(f"if job.is_finite({name}):", before + step + after)
    if update.skip == "counter":
        return _block("if seen['iterations'] != 2:", before + step + after)
    return before + step + after


def _block(head: str, lines: list[str]) -> list[str]:
    return [head, *_indented(lines)]


def _indented(lines: list[str]) -> list[str]:
    return [textwrap.indent(line, "    ") for line in lines]
