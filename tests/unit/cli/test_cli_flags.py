"""Tests flag parsing, validation messages and help text."""

import argparse
import re
from dataclasses import MISSING, fields
from pathlib import Path

import pytest

from paramserver.cli import entry, flags
from paramserver.cli.cluster import server
from paramserver.cli.flags import Flag
from paramserver.cli.models import export
from paramserver.cli.models.runs import StorageVerb
from paramserver.server import config, defaults

FLAGS = (
    Flag("--node", "which node", flags.integer(1, 65535), metavar="N", required=True),
    Flag("--members", "all nodes", flags.members, metavar="1=HOST:PORT,...", required=True),
    Flag("--rate", "a rate", flags.number(0, 1), 0.5),
    Flag("--kind", "a kind", flags.choice("fast", "slow"), "fast"),
    Flag("--json", "as JSON"),
)


def has_servers(command: entry.Command) -> bool:
    return any(flag.key == "servers" for flag in entry.module_of(command).FLAGS)


def read(*args: str) -> tuple[flags.Values, list[str]]:
    parser = argparse.ArgumentParser(allow_abbrev=False, formatter_class=flags.HelpFormatter)
    flags.add(parser, FLAGS)
    parsed, unknown = parser.parse_known_args(args)
    return flags.read(FLAGS, parsed, unknown)


def test_given_flags_are_parsed_and_others_use_defaults() -> None:
    """An omitted flag has its default value and is not listed among the flags that the user set."""
    values, problems = read("--node", "2", "--members", "1=a:1,2=[::1]:2", "--json")
    assert problems == []
    assert (values["node"], values["members"], values["rate"], values["json"]) == (
        2,
        {1: "a:1", 2: "[::1]:2"},
        0.5,
        True,
    )
    assert values.set_ones(["node", "rate"]) == {"node": 2}


def test_all_flag_errors_are_reported_together() -> None:
    """A command line with six mistakes produces six messages, with suggestions for the misspellings."""
    _, problems = read("--node", "zero", "--rate", "--kind", "fsat", "--mebmers", "1=a:1", "stray")
    assert problems == [
        "unknown flag --mebmers; did you mean --members?",
        "unexpected argument 'stray'",
        "--node 'zero': expected an integer from 1 to 65535",
        "--members is missing: all nodes",
        "--rate needs a value (RATE): a rate",
        "--kind 'fsat': expected one of fast, slow; did you mean fast?",
    ]


def test_flags_are_not_abbreviated() -> None:
    _, problems = read("--nod", "2", "--members=1=a:1")
    assert problems[0] == "unknown flag --nod; did you mean --node?"


def test_detours_parse_into_an_address_map() -> None:
    assert flags.detours("a:1=b:2,[::1]:3=c:4") == {"a:1": "b:2", "[::1]:3": "c:4"}


def test_path_expands_a_leading_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The shell does not expand `--data-dir=~/ps`, so the parser does. An existing path with a literal `~` is kept."""
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.chdir(tmp_path)
    assert (flags.path("~/ps/1"), flags.path("a~"), flags.path("~")) == ("/home/me/ps/1", "a~", "/home/me")
    (tmp_path / "~/ps/1").mkdir(parents=True)  # An older version created such directories.
    assert flags.path("~/ps/1") == "~/ps/1"


@pytest.mark.parametrize("text", ["", "a:1", "a:1=", "=b:1", "a:1=b", "a:1=b:1,a:1=c:1", "a:1=b:1=c:1"])
def test_invalid_detours_are_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        flags.detours(text)


@pytest.mark.parametrize(
    "text", ["", "a", "a:", ":1", "a:0", "a:65536", "a:x", "a b:1", "::1:7001", "a/b:1", "a:1\n", "1=a:1"]
)
def test_invalid_endpoint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        flags.endpoint(text)


@pytest.mark.parametrize("text", ["127.0.0.1:7001", "host:1", "[::1]:65535"])
def test_valid_endpoint_is_accepted(text: str) -> None:
    assert flags.endpoint(text) == text


@pytest.mark.parametrize("text", ["", "a:1", "0=a:1", "1=a:1,1=b:1", "1=a:1,2=a:1", "x=a:1", "1=a:1,", "65536=a:1"])
def test_invalid_member_list_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        flags.members(text)


@pytest.mark.parametrize("text", ["nan", "inf", "-0.1", "1.1", "x"])
def test_invalid_or_out_of_range_number_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        flags.number(0, 1)(text)


def test_duplicate_endpoint_is_rejected() -> None:
    with pytest.raises(ValueError, match="twice"):
        flags.endpoints("a:1,b:1,a:1")


def test_help_shows_required_values_and_defaults() -> None:
    """The help shows `--node N` without the brackets of an optional value, and prints the default of --rate."""
    parser = argparse.ArgumentParser(prog="x", formatter_class=flags.HelpFormatter)
    flags.add(parser, FLAGS)
    text = parser.format_help()
    assert "--node N" in text
    assert "[N]" not in text
    assert "(default 0.5)" in text


@pytest.mark.parametrize(
    "command", [command for command in entry.COMMANDS if has_servers(command)], ids=lambda command: command.name
)
def test_servers_may_come_from_the_environment(command: entry.Command, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every command with --servers falls back to PARAMSERVER_SERVERS and validates it. The flag takes precedence."""

    def found(*args: str) -> tuple[flags.Values, list[str]]:
        some = tuple(flag for flag in entry.module_of(command).FLAGS if flag.key == "servers")
        if isinstance(entry.module_of(command), StorageVerb):
            some = StorageVerb.adjust(some, argparse.Namespace(storage=None))
        parser = argparse.ArgumentParser()
        flags.add(parser, some)
        return flags.read(some, *parser.parse_known_args(args))

    monkeypatch.delenv("PARAMSERVER_SERVERS", raising=False)
    assert found()[1][0].startswith("--servers is missing, and PARAMSERVER_SERVERS is not set")
    monkeypatch.setenv("PARAMSERVER_SERVERS", "a:1,b:2")
    assert found()[0]["servers"] == ("a:1", "b:2")
    assert found("--servers", "c:3")[0]["servers"] == ("c:3",)
    monkeypatch.setenv("PARAMSERVER_SERVERS", "here")
    assert "PARAMSERVER_SERVERS 'here' in the environment: expected host:port" in found()[1][0]


def test_names_must_be_valid_utf_8() -> None:
    assert flags.name_value("模型") == "模型"
    with pytest.raises(ValueError, match="expected text in UTF-8"):
        flags.name_value("\udcff")


def test_server_help_has_sections_and_the_defaults_of_the_configuration(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The help groups flags into common, security and tuning sections. It reads the same defaults as `NodeConfig`."""
    declared = {name.lower(): value for name, value in vars(defaults).items() if not name.startswith("_")}
    used = {
        field.name: field.default
        for field in fields(config.NodeConfig)
        if field.default and field.default is not MISSING
    }
    assert declared == used
    monkeypatch.setattr(defaults, "LEASE_MS", 4321)
    monkeypatch.setattr(defaults, "SEGMENT_BYTES", 3 << 20)
    assert entry.run(["server", "--help"]) == 0
    shown = capsys.readouterr().out
    common, security, tuning = (
        " ".join(part.split()) for part in re.split(r"\n(?:common|security|tuning):\n", shown)[1:]
    )
    assert "--data-dir DIR" in common
    assert "--tls-ca FILE" in security
    assert "keeps its rank (default 4321)" in tuning
    assert "segment (default 3145728, 3 MiB)" in tuning


def test_every_server_setting_has_one_flag() -> None:
    tls = [flag.key for flag in flags.TLS]
    settings = [field.name for field in fields(config.NodeConfig) if field.name != "tls"]
    assert sorted(server.KEYS) == sorted(settings + tls)
    assert flags.TLS[0] in server.FLAGS, "the entry point recognizes commands with certificates by this flag"


def test_a_repeated_list_flag_keeps_all_its_values() -> None:
    """Repeated --keep values are joined, while a repeated --version keeps only its last value."""
    parser = argparse.ArgumentParser()
    flags.add(parser, export.FLAGS)
    parsed = parser.parse_args(["--keep", "a,b", "--keep", "c", "--version", "1", "--version", "2"])
    assert (parsed.keep, parsed.version) == ("a,b,c", "2")
    assert parser.parse_args(["--keep", "--keep", "c"]).keep == flags.NO_VALUE


def test_help_lists_each_command_once_under_a_heading(capsys):
    """`--help` begins with the demo, and a cluster is founded before it is restored."""
    assert entry.run(["--help"]) == 0
    paragraphs = [one.splitlines() for one in capsys.readouterr().out.split("\n\n")[2:-2]]
    assert all(re.fullmatch(r"[A-Z].*:", heading) and lines for heading, *lines in paragraphs)
    names = [line.split("  ")[1] for _, *lines in paragraphs for line in lines]
    assert sorted(names) == sorted({command.name for command in entry.COMMANDS})
    assert names[0] == "demo"
    assert names.index("cluster init") < names.index("status") < names.index("backup restore")


def test_help_of_a_family_lists_its_commands_from_all_headings(capsys):
    assert entry.run(["cluster", "--help"]) == 0
    listed = re.findall(r"^  (cluster \w+)", capsys.readouterr().out, re.MULTILINE)
    assert listed == ["cluster init", "cluster open", "cluster replicas"]
