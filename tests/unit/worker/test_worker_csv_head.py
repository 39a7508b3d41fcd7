"""A table's CSV file may begin with a title, comments or a `sep=` line, and end with comments."""

from dataclasses import replace

import pytest

import paramserver
from paramserver.errors import CheckpointError
from paramserver.worker.checkpoint.table_import import imported, imported_keys

SPEC = replace(paramserver.table(2, paramserver.sgd(0.1), max_rows=100), name="items")
ROWS = "7,0.5,1.5\n9,2.5,3.5\n"
TABLE = "key,e0,e1\n" + ROWS


def rows_in(tmp_path, text):
    (path := tmp_path / "items.csv").write_text(text)
    found = imported(SPEC, path, "rows", None)()
    return {key: row for keys, rows in found for key, row in zip(keys.tolist(), rows.tolist(), strict=True)}


@pytest.mark.parametrize(
    "text",
    [
        "Item vectors\n" + TABLE,
        "Item vectors,,\nExported on 2024-05-01,,\n,,\n" + TABLE,
        "2024 item vectors\n\n" + TABLE,
        "Items, as of May\n" + TABLE,
        "Item vectors\n" + ROWS,
        "# exported, with care, today\n# dim: 2\n" + TABLE,
        "# exported, with care, today\n" + ROWS,
        "# vectors\n# key,e0,e1\n" + ROWS,
        "# e0,e1,key\n0.5,1.5,7\n2.5,3.5,9\n",
        "sep=;\r\nkey;e0;e1\r\n7;0,5;1,5\r\n9;2,5;3,5\r\n",
        "\ufeffsep=:\nItem vectors\n" + TABLE.replace(",", ":"),
        "Item vectors of the shop\n" + TABLE.replace(",", "\t"),
        '"Item vectors\n' + TABLE.replace(",", "::"),
        "Item ids,,\n,,\n" + ROWS,
    ],
)
def test_lines_above_the_table_are_skipped(tmp_path, text):
    assert rows_in(tmp_path, text) == {7: [0.5, 1.5], 9: [2.5, 3.5]}


@pytest.mark.parametrize(
    "text",
    [
        "5,0.5\n" + ROWS,
        "5,,\n" + TABLE,
        "key,e0,e1\nfive,,\n" + ROWS,
        "key,e0,e1\nfive\n" + ROWS,
        "Item vectors\n0.5,1.5,7\n2.5,3.5,9\n",
        "sep=,\n",
    ],
)
def test_broken_row_is_never_taken_for_a_title(tmp_path, text):
    with pytest.raises(CheckpointError):
        rows_in(tmp_path, text)


@pytest.mark.parametrize("title", ["", "Item vectors\n"])
@pytest.mark.parametrize(
    "text",
    [
        ROWS,
        "7.0,0.5,1.5\n9.0,2.5,3.5\n",
        "7,0;0,5;1,5\n9,0;2,5;3,5\n",
        '"+7.0","[0.5, 1.5]"\n9,"[2.5, 3.5]"\n',
        ROWS.replace("\n", ",\n"),
        TABLE.replace("\n", ",\n"),
        "key,e0,e1\n" + ROWS.replace("\n", ",\n"),
        "id;e0;e1;\n" + ROWS.replace(",", ";"),
        ROWS.replace(",", " ").replace("\n", " \n"),
        "key e0 e1 note\n7 0.5 1.5 new\n9 2.5 3.5 \n",
        'key,e0,e1,"a;b"\n7,0.5,1.5,"c;d"\n9,2.5,3.5,e\n',
        ROWS + "# end\n",
        TABLE + '\n# 2 rows, "exported\n#done,,\n\n',
        TABLE.replace(",", " ") + "# 2 rows\n",
    ],
)
def test_a_correct_file_is_read_completely_and_without_a_warning(tmp_path, caplog, title, text):
    if title and " " in text.partition("\n")[0].replace(", ", ""):
        title = f"# {title}"  # With spaces as separators, a title would be a row.
    assert (rows_in(tmp_path, title + text), caplog.text) == ({7: [0.5, 1.5], 9: [2.5, 3.5]}, "")


@pytest.mark.parametrize(
    "text",
    [
        "7.5,0.5,1.5\n" + ROWS,
        "7e0,0.5,1.5\n" + ROWS,
        "0.5,1.5,5\n0.5,1.5,7\n2.5,3.5,9\n",
        ",5,0.5,1.5\n0,7,0.5,1.5\n1,9,2.5,3.5\n",
        "5,0.5,\n" + ROWS,
        ROWS + "5,0.5,1.5,2.5\n",
        ROWS + "#N/A,0.5,1.5\n",
        "5,0.5\n7,0.5,1.5\n#N/A,0.5,1.5\n",
        "five,0.5\n7\n#N/A,0.5,1.5\n",
        ROWS + "#N/A,#N/A,#N/A\n",
    ],
)
def test_a_first_or_last_line_that_may_be_a_row_is_never_dropped(tmp_path, text):
    with pytest.raises(CheckpointError):
        rows_in(tmp_path, text)


def test_utf_16_is_rejected_with_the_cause(tmp_path):
    (path := tmp_path / "items.csv").write_text(TABLE, "utf-16")
    with pytest.raises(CheckpointError, match=r"may be in UTF-16.*save it again with the encoding UTF-8"):
        imported(SPEC, path)


def test_only_doubtful_keys_get_a_warning(tmp_path, caplog):
    assert (list(rows_in(tmp_path, ",0,1\n" + ROWS)), caplog.text) == ([7, 9], "")
    rows_in(tmp_path, ",0,1\n0,0.5,1.5\n1,2.5,3.5\n")
    assert "the keys are in column '' (the index)" in caplog.text
    rows_in(tmp_path, "n/a,0.5,1.5\n" + ROWS)
    assert "the keys are in column 'n/a'" in caplog.text


def test_file_of_keys_may_have_a_title_but_no_key_that_is_text(tmp_path):
    (path := tmp_path / "keys.csv").write_text("Withdrawn items\nitem_id\n7\n9\n")
    assert imported_keys(SPEC, path, None).tolist() == [7, 9]
    path.write_text("item_id\nab12\n7\n9\n")
    with pytest.raises(CheckpointError, match="ab12"):
        imported_keys(SPEC, path, None)
