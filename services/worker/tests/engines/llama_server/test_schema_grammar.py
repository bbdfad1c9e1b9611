"""What llama.cpp samples under Roost's grammar for a schema is valid for that schema."""

import json
import re

import pytest
from engine_subjects import llama_server_engine, llama_server_spec, needs_xllamacpp
from hypothesis import given
from hypothesis import strategies as st
from jsonschema import Draft202012Validator
from tiny_gguf import write_tiny_gguf

from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.engines.grammar.schema import grammar_of
from roost.worker.engines.grammar.terminals import integers
from roost.worker.engines.upstream.request_body import UpstreamBody

SHORT = {"type": "string", "maxLength": 3}
DIGIT = {"type": "integer", "minimum": 0, "maximum": 9}
SCHEMAS = [
    {"enum": ['a"b', "\\\n", 7, None, {"é": [1]}]},
    {"type": ["boolean", "null", "number"]},
    {"type": "integer", "exclusiveMinimum": -12, "maximum": 103.5},
    {"type": "string", "minLength": 2, "maxLength": 4},
    {"type": "string", "pattern": r'^(?:[A-C\d]{2}|x?)-\w\s[^a-z\d]."\\\.$'},
    {"type": "array", "items": {"type": "string", "format": "uuid"}, "maxItems": 1},
    {"type": "string", "format": "date-time"},
    {"type": "array", "items": DIGIT, "minItems": 2, "maxItems": 3},
    {"prefixItems": [DIGIT, {"const": "x"}], "items": False},
    {"properties": {"a": DIGIT, 'b"': DIGIT, "c": False, "d": SHORT}, "additionalProperties": False},
    {"type": "object", "properties": {"a": DIGIT, "title": SHORT}, "required": ["title", "z"], "additionalProperties": {"const": 1}},
    {"type": "object", "additionalProperties": False},
    {"type": "string", "pattern": "^id-[a-c]+$", "minLength": 6, "maxLength": 7},
    {"type": "string", "pattern": "^(ab)*c?$", "minLength": 0},
    {"type": "string", "pattern": "^([ab]x)*$", "minLength": 3, "maxLength": 5},
    {"type": "string", "pattern": "^([ab])+[cd]$", "maxLength": 1500},
    {"type": "string", "pattern": "^[a-c]+(-[a-c]+)*$", "minLength": 3, "maxLength": 12},
    {"type": "string", "pattern": r"^\+?[0-9]+$", "minLength": 7, "maxLength": 15},
    {"type": "string", "pattern": "^https?://(a|bc+)$", "maxLength": 2083},
    {"type": "string", "format": "date-time", "maxLength": 25},
    {"prefixItems": [DIGIT], "items": {"const": "x"}, "minItems": 3},
    {"prefixItems": [DIGIT, DIGIT, DIGIT], "maxItems": 2},
    {"type": "array", "items": {"enum": [1, 2]}, "maxItems": 1500},
    {"type": "string", "pattern": "^[ab]{0,1024}$"},
    {"allOf": [{"type": "integer", "minimum": 5, "maximum": 1e308}, {"minimum": 0, "maximum": 7}]},
    {"properties": {"next": {"anyOf": [{"$ref": "#"}, {"type": "null"}]}}, "required": ["next"], "additionalProperties": False},
    {
        "$defs": {"a/b": {"type": "object", "properties": {"a": DIGIT}, "required": ["a"]}},
        "allOf": [{"$ref": "#/$defs/a~1b"}, {"properties": {"a": {"minimum": 8}, "b": SHORT}, "required": ["b"]}],
    },
    {"type": "object", "properties": {"a": DIGIT, "b": DIGIT}, "anyOf": [{"required": ["a"]}, {"required": ["b"]}]},
]


@needs_xllamacpp
@pytest.mark.slow
async def test_random_output_is_valid_and_varies(tmp_path):
    engine = llama_server_engine(tmp_path)
    spec = llama_server_spec(write_tiny_gguf(tmp_path / "m.gguf"), context_tokens=512)
    model = await engine.load(spec)

    async def sample(schema, seed):
        fields = {"model": "m", "prompt": "the", "max_tokens": 400, "temperature": 50, "top_k": 0, "top_p": 1, "min_p": 0, "seed": seed}
        if "enum" not in schema:  # llama.cpp lets invalid UTF-8 pass in a free string
            fields["logit_bias"] = [[3 + byte, False] for byte in range(128, 256)]
        request = UpstreamBody(HttpRequest("/v1/completions", json.dumps({**fields, "json_schema": schema}).encode()), "m", spec)
        body = b"".join([event.body async for event in model.forward(request, "id", None) if isinstance(event, HttpChunk)])
        return json.loads(body)["choices"][0]["text"]

    try:
        for schema in SCHEMAS:
            texts = {await sample(schema, seed) for seed in range(12)}
            assert len(texts) > 1, schema
            for text in texts:
                Draft202012Validator(schema).validate(json.loads(text))
    finally:
        await engine.close()


@given(st.none() | st.integers(-1200, 1200), st.integers(0, 1200) | st.none())
def test_an_integer_range_has_all_its_numbers_and_no_others(least, width):
    most = None if width is None else (least or 0) + width
    pattern = re.compile(re.sub('[ "]', "", integers(least, most)))
    allowed = [number for number in range(-2500, 2500) if pattern.fullmatch(str(number))]
    assert allowed == list(range(-2500 if least is None else least, 2500 if most is None else most + 1))
    assert not any(pattern.fullmatch(text) for text in ("-0", "00", "01", ""))


@pytest.mark.parametrize(
    "schema",
    [
        {"type": "nonsense"},
        {"type": {}},
        {"enum": []},
        {"enum": 5},
        {"$ref": "#"},
        {"$ref": "#/missing"},
        {"$ref": "https://example.com/schema.json"},
        {"pattern": "("},
        {"pattern": "(?=a)"},
        {"type": "integer", "minimum": 3, "maximum": 2},
        {"type": "integer", "minimum": "3"},
        {"minItems": 3, "maxItems": 2},
        {"properties": []},
        {"pattern": "^a?$", "minLength": 4},
        {"pattern": "^abc$", "maxLength": 2},
        {"prefixItems": [{}], "items": False, "minItems": 2},
        {"$ref": "#/$defs/0", "$defs": {"40": {}} | {str(at): {"allOf": [{"$ref": f"#/$defs/{at + 1}"}] * 2} for at in range(40)}},
        {"required": ["a"], "additionalProperties": False},
    ],
)
def test_a_schema_that_cannot_be_applied_is_refused(schema):
    with pytest.raises(ValueError, match=r"\w"):
        grammar_of(schema)
