"""Trace files as spreadsheets, scripts and people save them."""

import bz2
import gzip
import lzma

import pytest

from roost.sim import traces
from roost.sim.trace_files.formats import TraceRow
from roost.sim.trace_files.table import UnreadableTrace
from roost.sim.traces import read_trace

HEADER = "arrival_s,model,prompt_tokens,output_tokens\n"
PLAIN = HEADER + "0.5,modèle,1200,5\n1234.25,b,13,1999\n"
ROWS = [TraceRow(0.5, "modèle", 1200, 5), TraceRow(1234.25, "b", 13, 1999)]
AZURE = "TIMESTAMP,ContextTokens,GeneratedTokens\n"


@pytest.fixture
def read(tmp_path):
    def read(content, **options):
        path = tmp_path / "trace.csv"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return read_trace(path, **options)

    return read


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_encoding_and_compression_are_detected_from_the_content(read, encoding, compress):
    assert read(compress(PLAIN.encode(encoding))) == ROWS


@pytest.mark.parametrize("name", ["modèle", "Ávila"])
@pytest.mark.parametrize("plain_rows", [0, 140_000])
def test_a_file_that_mixes_encodings_is_rejected(read, name, plain_rows):
    with pytest.raises(UnreadableTrace):
        read((HEADER + "0,café,1,1\n").encode("cp1252") + b"0,b,1,1\n" * plain_rows + f"1,{name},1,1\n".encode())


def test_a_file_that_begins_in_ascii_is_read_as_utf_8(read):
    assert read(HEADER + f"0,b,1,1{' ' * 2_000_000}\n1,modèle,1,1\n")[-1].model == "modèle"


@pytest.mark.parametrize(
    "text",
    [
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        PLAIN.replace(",", ", "),
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", "|"),
        PLAIN.replace("\n", ",\n"),
        "sep=;\n" + PLAIN.replace(",", ";").replace(".", ","),
        "Requests, May 2024\n\n" + PLAIN.replace("\n", "\n,,,\n\n") + "# end\n",
        PLAIN.replace(HEADER, "Arrival (s), MODEL ,Prompt Tokens,output-tokens\n"),
        HEADER + "0.5,modèle,1200,5\n\ufeff" + HEADER + "1234.25,b,13,1999\n",
        HEADER + '0.5,"modèle" ,"1,200",5.0\n"1,234.25",b,1.3e1,1 999\n',
        HEADER.replace(",", ";") + "0,5;modèle;1.200;5\n1.234,25;b;13;1.999\n",
        HEADER + "0:00:00.5,modèle,1200,5\n1234.25 s,b,13,1'999\n",
        HEADER.replace("\n", ",prompt\n") + f'0.5,modèle,1200,5,"two\nlines"\n1234.25,b,13,1999,{"word " * 50_000}\n',
    ],
    ids=range(14),
)
def test_other_spellings_of_a_table_give_the_same_requests(read, text):
    assert read(text) == ROWS


@pytest.mark.parametrize(
    ("first", "second", "apart_s"),
    [
        ("2024-05-10 00:00:00.009930+00:00", "2024-05-10 00:00:00.017335+00:00", 0.007405),
        ("2024-05-10T02:00:00+02:00", "2024-05-10T00:00:01.5Z", 1.5),
        ("2024/05/10 23:59:59", "2024/05/11 00:00:01", 2),
        ("12/05/2024 23:59", "13/05/2024 00:01", 120),
        ("5/12/2024 11:59:00 PM", "5/13/2024 12:01:00 AM", 120),
        ("01.02.2024 23:59", "02.02.2024 00:01", 120),
        ("01/02/2024 10:00", "01/02/2024 10:01", 60),
        ("10 May 2024 10:00:00 UTC", "10 May 2024 10:00:03 UTC", 3),
        ("45246.5", "45246.75", 21_600),
        ("1715299200000", "1715299200250", 0.25),
    ],
)
def test_timestamps_are_read_in_the_usual_spellings(read, first, second, apart_s):
    assert [row.arrival_s for row in read(f"{AZURE}{first},1,1\n{second},1,1\n")] == pytest.approx([0, apart_s], abs=1e-6)


@pytest.mark.parametrize(
    ("content", "line", "column"),
    [
        ("a,b\n1,2\n", 1, ""),
        (HEADER, 1, ""),
        ("title\narrival_s,model,prompt_tokens\n0,a,1\n", 2, "output_tokens"),
        (HEADER.replace("\n", ",Model\n") + "0,a,1,1,b\n", 1, "model"),
        (HEADER + "0,a,1,200,50\n", 2, ""),
        (HEADER + "0,a,1\n", 2, ""),
        (HEADER + "0,a,10,-1\n", 2, "output_tokens"),
        (HEADER + "0,a,1.200,1\n", 2, "prompt_tokens"),
        (HEADER + "0,a,1,1\n\nnan,a,1,1\n", 4, "arrival_s"),
        (HEADER + "-1,a,1,1\n", 2, "arrival_s"),
        (HEADER + "0,,1,1\n", 2, "model"),
        (HEADER + '0,"a,1,1\n1,b,1,1\n', 2, ""),
        (HEADER.replace(",", ";") + "1.234;a;1;1\n", 2, "arrival_s"),
        (AZURE + "01/02/2024 23:59,1,1\n02/02/2024 00:01,1,1\n", 3, "TIMESTAMP"),
        (AZURE + "2024-05-10 10:00:00 CST,1,1\n", 2, "TIMESTAMP"),
        ('{"timestamp": 1, "input_length": 1}\n', 1, "output_length"),
        (b"PK\x03\x04 a workbook", 1, ""),
    ],
)
def test_errors_give_the_line_and_column(read, content, line, column):
    with pytest.raises(UnreadableTrace) as raised:
        read(content)
    assert (raised.value.line, raised.value.column) == (line, column)


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress])
def test_a_truncated_archive_is_rejected(read, compress):
    whole = compress((HEADER + "".join(f"{second},a,1,1\n" for second in range(500))).encode())
    with pytest.raises(UnreadableTrace):
        read(whole[: len(whole) // 2])


def test_a_trace_past_the_row_limit_is_rejected_and_only_an_explicit_limit_cuts(read, monkeypatch):
    assert read(PLAIN, limit=1) == ROWS[:1]
    monkeypatch.setattr(traces, "MAX_ROWS", 1)
    with pytest.raises(UnreadableTrace) as raised:
        read(PLAIN)
    assert raised.value.line == 3
