"""Fixtures for all tests."""

import pytest

from sandbox import Sandbox


@pytest.fixture
def sandbox(request):
    with Sandbox(request.node.name) as created:
        yield created
