"""The settings that obstore would get. These tests send no requests."""

import os

import pytest

from kvbus.backup.bucket_settings import bucket_settings
from kvbus.errors import ConfigError

URL = "s3://bucket/kv"
ENDPOINT = {"AWS_ENDPOINT_URL": "https://127.0.0.1:9"}
ACCESS_KEY = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
WEB_IDENTITY = {"AWS_WEB_IDENTITY_TOKEN_FILE": os.devnull, "AWS_ROLE_ARN": "arn:role"}
CONTAINER = {"AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://127.0.0.1:9/credentials"}
RELATIVE_URI = {"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "/credentials"}


@pytest.mark.parametrize(
    ("host", "region"),
    [
        ("s3.eu-central-1.amazonaws.com", "eu-central-1"),
        ("s3-us-west-2.amazonaws.com/", "us-west-2"),
        ("s3-fips.dualstack.us-gov-east-1.amazonaws.com:443", "us-gov-east-1"),
        ("bucket.vpce-1a2b.s3.ap-south-1.vpce.amazonaws.com", "ap-south-1"),
        ("S3.CN-NORTH-1.amazonaws.com.cn", "cn-north-1"),
        ("s3.eusc-de-east-1.amazonaws.eu", "eusc-de-east-1"),
        ("s3-eusc-de-east-1.amazonaws.eu", "eusc-de-east-1"),
        ("s3-fips-us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        ("s3.amazonaws.com", "given"),
        ("s3.eu-west-1.example.com", "given"),
    ],
)
def test_a_regional_endpoint_of_amazon_determines_the_region(host, region):
    environment = {**ACCESS_KEY, "AWS_ENDPOINT_URL": f"https://{host}", "AWS_DEFAULT_REGION": "given"}
    assert bucket_settings(URL, environment).variables["AWS_REGION"] == region


@pytest.mark.parametrize(
    ("endpoint", "sts"),
    [
        ("https://s3.eu-west-1.amazonaws.com", "https://sts.eu-west-1.amazonaws.com"),
        ("https://s3.cn-north-1.amazonaws.com.cn", "https://sts.cn-north-1.amazonaws.com.cn"),
        ("https://s3.eusc-de-east-1.amazonaws.eu", "https://sts.eusc-de-east-1.amazonaws.eu"),
        ("https://minio.example.com", "https://minio.example.com"),
    ],
)
def test_a_web_identity_token_goes_to_the_provider_of_the_bucket(endpoint, sts):
    settings = bucket_settings(URL, {**WEB_IDENTITY, "AWS_ENDPOINT_URL_S3": endpoint})
    assert settings.variables["AWS_ENDPOINT_URL_STS"] == sts


@pytest.mark.parametrize("first", range(3))
def test_only_the_first_source_of_credentials_is_passed_on(first):
    sources = [ACCESS_KEY, WEB_IDENTITY, CONTAINER, RELATIVE_URI][first:]
    environment = {name: value for source in (ENDPOINT, *sources) for name, value in source.items()}
    variables = bucket_settings(URL, environment).variables
    assert [source for source in sources if source.items() <= variables.items()] == sources[:1]


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({}, "set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY"),
        (RELATIVE_URI, "set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY"),
        ({**CONTAINER, "AWS_ACCESS_KEY_ID": "id"}, "set AWS_SECRET_ACCESS_KEY"),
        ({**WEB_IDENTITY, "AWS_ROLE_ARN": " "}, "set AWS_ROLE_ARN"),
        ({**WEB_IDENTITY, "AWS_ENDPOINT_URL_STS": "http://127.0.0.1:9"}, "only over TLS"),
        ({**WEB_IDENTITY, "AWS_WEB_IDENTITY_TOKEN_FILE": "/missing"}, "TOKEN_FILE: cannot read /missing"),
        ({**CONTAINER, "AWS_CONTAINER_AUTHORIZATION_TOKEN": "token"}, "use a token file"),
        ({**CONTAINER, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": __file__}, "TOKEN_FILE contains a line break"),
        ({"AWS_CONTAINER_CREDENTIALS_FULL_URI": "/credentials"}, "FULL_URI is not a valid URL"),
        ({**ACCESS_KEY, "AWS_SESSION_TOKEN": "a\nb"}, "AWS_SESSION_TOKEN contains a line break"),
        ({**ACCESS_KEY, "AWS_ENDPOINT_URL": "127.0.0.1:9"}, "AWS_ENDPOINT_URL is not a valid URL"),
        ({**ACCESS_KEY, "AWS_ENDPOINT_URL_S3": "http://127.0.0.1:99999"}, "AWS_ENDPOINT_URL_S3 is not a valid URL"),
        ({**ACCESS_KEY, "AWS_CA_BUNDLE": "/missing"}, "AWS_CA_BUNDLE: cannot read /missing"),
        ({**ACCESS_KEY, "AWS_CA_BUNDLE": os.devnull}, "has no certificate"),
    ],
)
def test_incomplete_or_invalid_variables_are_named(variables, message):
    with pytest.raises(ConfigError, match=message):
        bucket_settings(URL, {**ENDPOINT, **variables})
