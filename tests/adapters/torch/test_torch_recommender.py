"""examples/embedding_tables/recommender.py: the files that it reads, and a run that serves recommendations."""

from __future__ import annotations

import http.client
import json
import os
import re
import runpy
import subprocess
from pathlib import Path

import pytest

from tests.adapters.forked.python import python
from tests.adapters.loop_warnings import loop_warnings

pytestmark = pytest.mark.replicated

EXAMPLE = Path(__file__).parents[3] / "examples/embedding_tables/recommender.py"
RATINGS = [(str(user), str(10 * user), user / 2) for user in range(1, 7)]


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    read_ratings, path = runpy.run_path(str(EXAMPLE))["read_ratings"], tmp_path_factory.mktemp("ratings") / "file"

    def read(header, line, encoding="utf-8", **options):
        lines = (line.format(u=u, i=i, r=r, comma=str(r).replace(".", ",")) for u, i, r in RATINGS)
        path.write_bytes((header + "".join(lines)).encode(encoding))
        return read_ratings(path, **options)

    return read


@pytest.mark.parametrize(
    "form",
    [
        ("", "{u}\t{i}\t{r}\t881250949\n"),
        ("", "{u}::{i}::{r}::881250949\n"),
        ("userId,movieId,rating,timestamp\n", "{u},{i},{r},881250949\n"),
        ("My ratings\r\n\r\nRating;Movie ID;User ID\r\n", '{comma};"{i}";{u},0\r\n', "utf-8-sig"),
        ('"User-ID";"ISBN";"Book-Rating"\n', '"{u}";"{i}";"{r}"\n'),
        (",user_age,user_id,business_id,start_time,stars,review\n", '0,31,{u},{i},17,{r},"Good.\nAgain."\n'),
        ("userId,movieId,rating,genres\n", "{u},{i},{r},Action|Comedy|Drama\n"),
    ],
)
def test_common_rating_file_formats_are_read(read, form):
    assert read(*form) == RATINGS


@pytest.mark.parametrize("form", [("user,item,rating\n", "{u},{i},{comma}\n"), ("1,2,3\n", "{u},{i},nan\n")])
def test_malformed_rating_raises_with_its_line_number(read, form):
    with pytest.raises(ValueError, match="line 2"):
        read(*form)


@pytest.mark.parametrize(
    ("header", "options"),
    [
        (",who,what,rating\n", {"chosen": {"user": "who", "item": "what"}}),
        (",0,1,2\n", {"chosen": {"user": "0", "item": "1", "rating": "2"}}),
        ("movie,user,movie_id,rating\n", {"chosen": {"item": "movie_id"}}),
        ("", {"positions": [2, 3, 4]}),
    ],
)
def test_ambiguous_columns_must_be_selected_explicitly(read, header, options):
    with pytest.raises(ValueError, match="by its name"):
        read(header, "5,{u},{i},{r}\n")
    assert read(header, "5,{u},{i},{r}\n", **options) == RATINGS


@pytest.mark.timeout(300)
def test_example_matches_pytorch_and_serves_recommendations(servers, capfd):
    """After two epochs, the RMSE matches PyTorch, and the HTTP server returns the five items that the script
    printed.
    """
    command = [python(), EXAMPLE, "--epochs", "2", "--compare", "--keep-serving"]
    environment = os.environ | {"PARAMSERVER_SERVERS": servers, "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = ""
            while "result:" not in output and (line := process.stdout.readline()):
                output += line
            port, user = re.search(r"127.0.0.1:(\d+)/\?user=(\d+)", output).groups()
            connection = http.client.HTTPConnection("127.0.0.1", int(port), timeout=60)
            connection.request("GET", f"/?user={user}")
            served = json.load(connection.getresponse())
            connection.close()
        finally:
            process.kill()
    local, first, *_, ours = map(float, re.findall(r"RMSE ([\d.]+)", output))
    assert ours == pytest.approx(local, abs=2e-4)
    assert ours < first
    assert not loop_warnings(capfd.readouterr().err)
    assert (served["step"], len(served["items"])) == (30, 5)
    assert output.endswith(f"items {', '.join(served['items'])}\n")
