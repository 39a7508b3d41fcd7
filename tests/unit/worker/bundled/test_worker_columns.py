"""Tests that `read_columns` parses common delimited files, and that its errors name the line and the cause."""

import bz2
import csv
import gzip
import lzma
import random
import runpy
from pathlib import Path

import pytest

import paramserver
from paramserver.common.delimited import DelimitedFile
from paramserver.errors import InvalidArgument

EXPECTED = [(7, 1250), (8, 3)]
FILES = {
    "plain": "item,value\n7,1250\n8,3\n",
    "pandas": ",Value,note,ITEM\n0,1250.0,a,7\n1,3.0,,8.0",
    "semicolons": "sep=;\r\nSales, 2024;\r\n\r\nitem;value\r\n7;1.250,00\r\n;\r\n8;3,0\r\n",
    "savetxt": "# item value\n7.000000000000000000e+00  1.25e+03\n8 3\n",
    "line breaks": 'note,item,value\n"a\n\n9,""9"",9\nb",7,1250\n"",8,"3"\n',
    "long cell": f'item,value,note\n7,1250,"{"x" * 200_000}"\n8,3,5" disk\n',
    "spaces": 'item , value\n "7" , "1 250" \n8 , 3\n',
    "colons": 'item::note::value\n7::"a::b"::1250\n8::c::3\n',
    "other separators in cells": "item,value,genres\n7,1250,a|b|c;d;e\n8,3,a|b|c;d;e\n",
    "concatenated": "\ufeffitem,value\n7,1250\n# part 2\n\ufeffitem,value\n8,3\n",
    "trailing separators": "item,value\n7,1250,\n8,3,\n",
    "declared separator": "sep=:\nitem:value\n7:1250\n8:3\n",
    "line break in the header": 'item,value,"a\nnote"\n7,1250,x\n8,3,y\n',
    "gzip": gzip.compress("item|value|note\n7|1250|café\n8|3\n".encode(), mtime=0),
    "bzip2": bz2.compress(b"item\tvalue\n7\t1250\n8\t3\n"),
    "xz": lzma.compress(b"item,value\r7,1250\r8,3\r"),
}


@pytest.fixture
def read(tmp_path):
    def read(content, columns=None, **options):
        (path := tmp_path / "data.csv").write_bytes(content.encode() if isinstance(content, str) else content)
        return paramserver.read_columns(path, columns or {"item": int, "value": int}, **options)

    return read


@pytest.mark.parametrize("content", FILES.values(), ids=FILES)
def test_common_csv_dialects_give_the_same_rows(read, content):
    assert read(content) == EXPECTED


def test_columns_are_chosen_by_name_or_position(read):
    """Columns can be selected by alias, exact case or position, and are converted to int, str or float."""
    assert read("Product ID,amount\n7,1250\n8,3", names={"item": ["sku", "product_id"], "value": "amount"}) == EXPECTED
    assert read("item,value,Value\n7,0,1250\n8,0,3", names={"value": "Value"}) == EXPECTED
    assert read(",0,1\n0,7,1250\n1,8,3", names={"item": "0", "value": "1"}) == EXPECTED
    assert read("Sales\n1250;x;7\n3;y;8\n", positions=[3, 1]) == EXPECTED
    assert read("item,value\n") == []
    assert read("id\n#a\n007\n", {"id": str}) == [("#a",), ("007",)]
    assert read("x;y\n1.250;2,5\n1,234.5;-.5", {"x": float, "y": float}) == [(1.25, 2.5), (1234.5, -0.5)]


@pytest.mark.parametrize(
    ("content", "options", "cause"),
    [
        ("", {}, "no rows"),
        ("7,1250\n8,3\n", {}, "no header names a column for item"),
        ("item,amount\n7,1250\n", {"positions": [1, 2]}, r"for value \(value\); line 1 has 'item', 'amount'"),
        (",0,1\n0,7,1250\n", {"positions": [2, 3]}, "no header names"),
        ("7\n8,3\n9,4\n", {"positions": [1, 2]}, "line 1 has 1 cells"),
        ("7,n/a\n8,3\n", {"positions": [1, 2]}, "line 1: value is 'n/a'"),
        ("day item value note\n1 7 1250 a\n8 3 4\n", {}, "line 3 has 3 cells"),
        ("7,1250\n", {"positions": [0, 1]}, "from 1"),
        ("item,value,value\n7,1,2\n", {}, "value could be any of"),
        ("item,value\n7,1\n", {"names": {"item": "value"}}, "chosen twice"),
        ("7,1250\nitem,value\n8,3\n", {}, "line 1 holds data"),
        ("item,value\n7,1\n8,1,250\n", {}, "line 3 has 3 cells"),
        ("item,value,note\n7,1,\n8,1,250,\n", {}, "line 3 has 4 cells"),
        ("item,value\n7,1\n8\n", {}, "line 3 has 1 cells"),
        ("item,value\n7,\n", {}, "line 2: value is '': the cell is empty"),
        ("item,value\n7,1250.5\n", {}, "whole number"),
        ("item,value\n7,nan\n", {}, "expected a number"),
        ('item,value\n7,"1,250"\n', {}, "decimal or a thousands separator"),
        ("item;value\n7;1.000\n", {}, "decimal or a thousands separator"),
        ("item,value\n9.78014E+12,1\n", {}, "may have lost digits"),
        ("item,value\n9007199254740992.0,1\n", {}, "may have lost digits"),
        ('item,value,note\n7,1,"a\n8,2,"b\n', {}, "line 2 opens a quotation mark"),
        ('item,value,note\n7,1,"a\nb"\n8,x,c\n', {}, "line 4: value is 'x'"),
        (b"PK\x03\x04", {}, "Excel"),
        (FILES["gzip"][:-9], {}, "corrupt"),
        (FILES["plain"].encode("utf-16"), {}, "line 1: byte 0xff is not valid UTF-8.*UTF-16.*save it again"),
        (FILES["plain"].encode("utf-16-le"), {}, "NUL bytes.*UTF-16.*save it again"),
    ],
)
def test_ambiguous_or_malformed_file_is_rejected(read, content, options, cause):
    with pytest.raises(InvalidArgument, match=cause):
        read(content, **options)


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r"])
def test_invalid_byte_far_into_a_file_is_reported_with_its_line(read, end):
    with pytest.raises(InvalidArgument, match="line 5002: byte 0xe9 is not valid UTF-8"):
        read(end.join([b"item,value,note", *[b"7,1250,tea"] * 5000, b"8,3,caf\xe9", b""]))


@pytest.mark.parametrize("separator", [",", "\t", " "])
def test_reader_round_trips_output_of_the_csv_module(tmp_path, separator):
    """500 random rows with quotes, separators and line breaks in their cells are read back unchanged."""
    rng = random.Random(1)
    table = [["x" + "".join(rng.choices('a,"\n \t', k=rng.randrange(5))) + "y" for _ in range(3)] for _ in range(500)]
    with (tmp_path / "a").open("w", newline="") as file:
        quoting = csv.QUOTE_ALL if separator == " " else csv.QUOTE_MINIMAL
        csv.writer(file, delimiter=separator, quoting=quoting).writerows(table)
    assert [cells for _, cells in DelimitedFile(tmp_path / "a").rows(separator)] == table


def test_statistics_example_reads_columns_by_name(tmp_path):
    """The MapReduce example accepts a column alias, and exits with the reader's error if a column is missing."""
    example = runpy.run_path(str(Path(__file__).parents[4] / "examples/embedding_tables/mapreduce_stats.py"))["read"]
    (path := tmp_path / "a.csv").write_text(";sku;value\n0;7;1250.0\n")
    assert example(path, {"item": "sku"}, None).tolist() == [[7, 1250]]
    with pytest.raises(SystemExit, match="no header names a column for item"):
        example(path, {}, None)
