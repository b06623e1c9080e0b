"""CSV input with custom column names and encodings, and the CSV output of ``kvbus dump``."""

import csv
import json
import re
from io import BufferedReader, BytesIO, StringIO

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvbus.errors import ConfigError
from kvbus.system.text_files import opened_text
from kvbus.transfer.csv_tables import Columns, Entry, Quotes, table_rows
from kvbus.transfer.file_formats import entries
from kvbus.transfer.records import DUMP_FIELDS, FIELDS, KEYSPACE, BadRecord, DumpInfo, Record, Version

ITEMS = "\nSKU;Name;Größe;Value\n0017;Öl;2,50;x\n0018;Tee;;y\n"


def read(content: str | bytes, columns: Columns | None = None, encoding: str | None = None) -> list[Entry]:
    source = BytesIO(content.encode() if isinstance(content, str) else content)
    return list(entries(opened_text(BufferedReader(source), encoding), columns or Columns()))


def pairs(found: list[Entry]) -> dict[str, str]:
    records = [entry for _, entry in found if isinstance(entry, Record)]
    assert len(records) == len(found)
    return {record.key.decode(): record.versions[0].value.decode() for record in records}


def test_the_user_names_the_columns_of_keys_and_values() -> None:
    assert pairs(read(ITEMS, Columns("SKU", "Name", True))) == {"0017": "Öl", "0018": "Tee"}
    assert pairs(read(ITEMS, Columns("sku", "größe", True))) == {"0017": "2,50", "0018": ""}
    assert pairs(read(ITEMS, Columns(key="Name", skips_others=True))) == {"Öl": "x", "Tee": "y"}


@pytest.mark.parametrize(
    ("columns", "reason"),
    [
        (Columns("SKU", "Name"), "unknown column 'Größe'.*--skip-others"),
        (Columns("SKU", "Price", True), "no column 'Price'.*: SKU, Name, Größe, Value"),
        (Columns("Nr", "Name", True), "no column is called 'Nr'; line 1 is: *SKU;Name"),
        (Columns("Name", "Name", True), "no column"),
        (Columns(), "neither JSON nor a CSV header.*--key and --value"),
    ],
)
def test_a_column_is_never_guessed(columns: Columns, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        read(ITEMS.lstrip(), columns)


def test_duplicate_column_names_are_rejected() -> None:
    with pytest.raises(ConfigError, match="two columns for the value"):
        read("key,value,Value\na,1,2\n")


def test_explicit_encoding_is_used() -> None:
    for encoding in ("windows-1252", "macintosh", "utf-8"):
        found = read(ITEMS.encode(encoding), Columns("SKU", "Name", True), encoding)
        assert pairs(found) == {"0017": "Öl", "0018": "Tee"}
    marked = ITEMS.encode("utf-8-sig")
    assert pairs(read(marked, Columns("SKU", "Name", True), "windows-1252")) == {"0017": "Öl", "0018": "Tee"}
    with pytest.raises(ConfigError, match="if 'KU;Name;Größe;Value' looks right, use --encoding windows-1252"):
        read(ITEMS.encode("windows-1252"), Columns("Größe", "Name", True))


def test_a_first_line_may_be_long() -> None:
    assert pairs(read(f"key,value\na,{'x' * 200_000}\n"))["a"] == "x" * 200_000
    with pytest.raises(ConfigError, match="line 1 is neither JSON nor a CSV header"):
        read("x" * 200_000)


@pytest.mark.parametrize("key", ["1.23E+15", "1,23E+15", "9E+20"])
def test_key_in_spreadsheet_scientific_notation_is_rejected(key: str) -> None:
    [(line, problem)] = read(f"key;value\n{key};x\n")
    assert isinstance(problem, BadRecord)
    assert (line, "a spreadsheet has shortened" in str(problem)) == (2, True)


@pytest.mark.parametrize(
    "text", ["60000", "60000.0", "60000,00", " 60000 ", "60 000", "60_000", "60\xa0000", "60'000", "60,000.00"]
)
def test_ttl_is_a_whole_number(text: str) -> None:
    assert read(f"key;value;ttl_ms\na;x;{text}\n") == [(2, Record(b"a", (Version(b"x", 60_000),)))]


@pytest.mark.parametrize("text", ["86,400,000", "86.400.000", "86.400.000,00", "86 400 000"])
def test_several_separators_in_a_ttl_are_no_decimal_marks(text: str) -> None:
    assert read(f"key;value;ttl_ms\na;x;{text}\n") == [(2, Record(b"a", (Version(b"x", 86_400_000),)))]


@pytest.mark.parametrize("text", ["60.000", "60,000", "60 00", "1,000,00", "1,234.567", "6E+04", "1.5", "0", "x"])
def test_any_other_ttl_is_refused_with_its_cell(text: str) -> None:
    [(line, problem)] = read(f"key;value;ttl_ms\na;x;{text}\n")
    assert line == 2
    assert str(problem).startswith("ttl_ms must be a whole number")
    assert str(problem).endswith(f"not {text}; write only digits")


versions = st.builds(Version, st.binary() | st.text().map(str.encode), st.none() | st.integers(1, 1 << 46))
keys = st.binary(min_size=1) | st.text(min_size=1).map(str.encode)
times = st.none() | st.integers(0, 1 << 46)
infos = st.sampled_from([None, DumpInfo({"a": {"mode": "ap", "r": 2, "w": "quorum"}}), DumpInfo(records=7)])


@given(
    st.lists(
        st.builds(
            Record, keys, st.lists(versions, min_size=1).map(tuple), st.text("ab", min_size=1), times, infos, st.none()
        )
    )
)
def test_records_round_trip_through_csv(records: list[Record]) -> None:
    columns = (KEYSPACE, *FIELDS, *DUMP_FIELDS)
    table = ",".join(columns) + "\n" + table_rows(columns, records)
    assert [entry for _, entry in read(table)] == records


@pytest.mark.parametrize("text", ["=1+1", "@SUM(A1)", "+cmd", "-x", "\tx", "1E+20", " "])
def test_a_text_that_a_spreadsheet_would_change_is_written_as_base64(text: str) -> None:
    for record in (Record(text.encode(), (Version(b"v", None),)), Record(b"k", (Version(text.encode(), None),))):
        row = table_rows(FIELDS, [record])
        assert text not in row.split(",")
        assert [entry for _, entry in read(f"{','.join(FIELDS)}\n{row}")] == [record]


@pytest.mark.parametrize("text", ["Anna;=1+1;", "a\t@b", "a\n+b", "a\r-b", 'a;"=1', "a; =1", "a;-1"])
def test_no_separator_starts_a_formula_cell(text: str) -> None:
    plain, risky = Version(b"v", None), Version(text.encode(), None)
    records = [Record(text.encode(), (plain,)), Record(b"k", (risky,)), Record(b"k", (plain, risky))]
    table = table_rows(FIELDS, records)
    for separator in ",;\t":
        cells = [cell for row in csv.reader(StringIO(table, newline=""), delimiter=separator) for cell in row]
        assert [cell for cell in cells if cell.lstrip().startswith(tuple("=@+-"))] == []
    assert [entry for _, entry in read(f"{','.join(FIELDS)}\n{table}")] == records


def test_signed_key_does_not_turn_its_row_into_a_formula() -> None:
    """A spreadsheet that splits at semicolons sees one cell, and may read the comma as a decimal separator."""
    assert not table_rows(FIELDS, [Record(b"-1", (Version(b"5+SUM(A1)", None),))]).startswith("-")


@pytest.mark.parametrize("text", ["a;b", "a=b;c=d", "a - b", "[1,-2]", "-5", "two\nlines"])
def test_harmless_text_stays_readable(text: str) -> None:
    assert table_rows(FIELDS, [Record(text.encode(), (Version(text.encode(), None),))]).count(text) == 2


def test_unclosed_quote_is_reported_at_its_opening_line() -> None:
    whole, (line, problem) = read('key,value\na,1\nb,"2\nc,3\n')
    assert whole == (2, Record(b"a", (Version(b"1", None),)))
    assert (line, str(problem).partition(";")[0]) == (3, "a quote is opened here and never closed")


@pytest.mark.parametrize("separator", [",", ";", "\t", "|", ", "])
@pytest.mark.parametrize("title", ["", '"Prices,\nSKU"\n'])
def test_title_of_a_column_may_have_a_line_break(separator: str, title: str) -> None:
    table = title + 'No,"Unit\nprice",SKU,Name\r\n1,2.50,A17,Pump\r\n'.replace(",", separator)
    assert read(table, Columns("SKU", "Name", True)) == [(table.count("\n"), Record(b"A17", (Version(b"Pump", None),)))]
    assert pairs(read(table, Columns("SKU", "Unit price", True))) == {"A17": "2.50"}


def test_rest_of_an_oversized_cell_is_not_read_as_rows(monkeypatch) -> None:
    monkeypatch.setattr("kvbus.transfer.csv_tables._MAX_CELL_CHARACTERS", 20)
    limit = csv.field_size_limit()
    try:
        ((line, problem),) = read(f'key,value\na,"{"x" * 30}\nb,2\n"\n')
    finally:
        csv.field_size_limit(limit)
    assert (line, "a cell exceeds 20 characters" in str(problem)) == (2, True)


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("header", ["key\tvalue", "key\tvalue\tttl_ms"])
def test_quote_that_would_swallow_rows_needs_an_option(separator: str, header: str) -> None:
    table = f'{header}\na\t"Quiet fan\n\nb\tPump\nc\tPipe 12"\nd\tValve\n'.replace("\t", separator)
    (line, problem), last = read(table)
    assert (line, last) == (2, (6, Record(b"d", (Version(b"Valve", None),))))
    assert re.search("continues to line 5.*--quotes text", str(problem))
    as_text = {"a": '"Quiet fan', "b": "Pump", "c": 'Pipe 12"', "d": "Valve"}
    assert pairs(read(table, Columns(quotes=Quotes.TEXT))) == as_text
    assert list(pairs(read(table, Columns(quotes=Quotes.QUOTING)))) == ["a", "d"]


def test_ordinary_cell_with_a_line_break_needs_no_option() -> None:
    assert pairs(read('key,value,ttl_ms\na,"Main St 1\nOslo",\nb,"x\ny"\n')) == {"a": "Main St 1\nOslo", "b": "x\ny"}


def test_cell_of_a_dump_may_look_like_rows() -> None:
    record = Record(b"k", (Version(b"a,b,c,d,e\nf,g", None),))
    table = f"{','.join(FIELDS)}\n{table_rows(FIELDS, [record])}"
    assert [line.count(",") for line in table.splitlines()] == [5, 5, 5]
    assert read(table) == [(2, record)]


def test_untitled_column_is_skipped_on_request() -> None:
    table = ",key,value\n0,a,Pump\n"
    assert "--skip-others" in str(read(table)[0][1])
    assert pairs(read(table, Columns(skips_others=True))) == {"a": "Pump"}
    assert "has no column header" in str(read(",key,value\n0,a,2,5\n", Columns(skips_others=True))[0][1])


@pytest.mark.parametrize("above", ["# note\n" * 50, "\n" * 50, "Title\n" + "# columns: id, key, value\n\n" * 20])
def test_comments_and_blank_lines_do_not_hide_the_header(above: str) -> None:
    found = read(f"{above}key,value\na,1\n", Columns(skips_others=True))
    assert found == [(above.count("\n") + 2, Record(b"a", (Version(b"1", None),)))]


def test_header_may_begin_with_a_number_sign() -> None:
    assert pairs(read("#,key,value\n1,a,x\n2,b,y\n", Columns(skips_others=True))) == {"a": "x", "b": "y"}


def test_limit_of_the_search_for_the_header_is_named() -> None:
    with pytest.raises(ConfigError, match="no column in the first 10 rows is called 'SKU'"):
        read("note\n" * 10 + "SKU,value\n", Columns("SKU"))


@pytest.mark.parametrize(
    ("closing", "lost"), [('pipe,a 12" pipe\n', 52), ('pipe,12"\n', 52), ('pipe,12",extra\n', 52), ("pipe,12\n", 53)]
)
def test_stray_quote_reports_the_lines_that_it_has_cost(closing: str, lost: int) -> None:
    found = read('key,value\nfirst,1\nopen,"Quiet fan\n' + "k,plain\n" * 50 + f"{closing}last,1\n")
    line, problem = found[1]
    assert (line, problem.lines) == (3, lost)
    assert f"{lost} lines were not loaded, up to line {2 + lost}" in str(problem)


def documents(table: str, columns: Columns) -> dict[str, object]:
    return {key: json.loads(value) for key, value in pairs(read(table, columns)).items()}


@pytest.mark.parametrize("separator", [",", ";", "\t", "|", ", "])
def test_table_without_a_value_column_loads_as_documents_of_texts(separator: str) -> None:
    table = 'Stock\n\nName,SKU,Unit price ,sold,\nÖl,0017,2.50,true,\n"a ""b""",0018, ,\n,,,\nTee,0019\n'
    assert documents(table.replace(",", separator), Columns("sku")) == {
        "0017": {"Name": "Öl", "SKU": "0017", "Unit price": "2.50", "sold": "true"},
        "0018": {"Name": 'a "b"', "SKU": "0018"},
        "0019": {"Name": "Tee", "SKU": "0019"},
    }


def test_document_may_have_a_field_called_key() -> None:
    assert documents("id,key\na,3\n", Columns("id")) == {"a": {"id": "a", "key": "3"}}


@pytest.mark.parametrize("title", ["ttl_ms", "TTL ms", "members", "siblings", "keyspace", *DUMP_FIELDS])
def test_column_with_a_meaning_does_not_become_a_field_of_a_document(title: str) -> None:
    with pytest.raises(ConfigError, match=f"column '{title}' has a special meaning.*rename"):
        read(f"id,name,{title}\na,Anna,3\n", Columns("id"))


def test_skipping_the_other_columns_needs_a_value_column() -> None:
    with pytest.raises(ConfigError, match=r"no column value.*--value to select one of: id, name"):
        read("id,name\na,Anna\n", Columns("id", skips_others=True))


@pytest.mark.parametrize(("title", "count"), [("val", 1), ("value", 0)])
def test_documents_are_announced_once(title: str, count: int) -> None:
    notes: list[str] = []
    assert len([*entries([f"id,{title}\n", "a,1\n", "b,2\n"], Columns("id"), notes.append)]) == 2
    assert ["JSON object" in note and "--value" in note for note in notes] == [True] * count


def test_table_of_only_keys_and_members_still_loads_sets() -> None:
    assert read('id,members\na,"[""x""]"\n', Columns("id")) == read('key,members\na,"[""x""]"\n')


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (",x", "no key in the column 'id'"),
        ("(2 rows)", "only one cell"),
        ("a,2,50", "has no column header"),
        ("1.2E+11,x", "shortened"),
    ],
)
def test_row_that_is_no_document_is_reported(row: str, reason: str) -> None:
    (line, problem), (_, last) = read(f"id,name\n{row}\nb,y\n", Columns("id"))
    assert (line, reason in str(problem), last.key) == (2, True, b"b")


def test_document_has_no_field_without_a_title_or_with_a_repeated_one() -> None:
    assert str(read(",id\n0,a\n", Columns("id"))[0][1]).endswith("or give each column a title")
    with pytest.raises(ConfigError, match="two columns called 'name'"):
        read("id,name,name\na,1,2\n", Columns("id"))


def test_only_a_last_row_counts_as_totals() -> None:
    assert [*documents("id,count\nTotal,1\nsum,2\nb,3\n", Columns("id"))] == ["Total", "sum", "b"]
    (_, first), (line, problem) = read("id,count\na,1\nTotal,1\n\n", Columns("id"))
    assert (first.key, line, "totals" in str(problem)) == (b"a", 3, True)


def test_table_may_be_copied_with_its_markdown_fence() -> None:
    assert documents("```csv\nid,count\na,1\n```\n", Columns("id")) == {"a": {"id": "a", "count": "1"}}
