"""`.env` files are parsed the same way as by Docker Compose."""

from __future__ import annotations

import pytest

from fogactors.deploy.env import read_env

SITE = {"SITE_PASSWORD": "kT9vx2Qw8zLm4Rb", "NOTHING": ""}
"""The environment variables that are set during the tests."""

FILES = {
    "plain": (
        "REDIS_PASS=kT9vx2Qw8zLm4Rb\nMQ_ADMIN_USER=root\n",
        {"REDIS_PASS": "kT9vx2Qw8zLm4Rb", "MQ_ADMIN_USER": "root"},
    ),
    "comments and blank lines": ("# Redis\n\n  # indented\nA=1 # why\n\n\nB=2\n", {"A": "1", "B": "2"}),
    "double quotes": ('A="open sesame" # said aloud\nB="it\'s"\n', {"A": "open sesame", "B": "it's"}),
    "single quotes": ("A='p#a$s$$s\"\\n'\nB='Let\\'s go!'\n", {"A": 'p#a$s$$s"\\n', "B": "Let's go!"}),
    "a # in a password": ("A=ab#cd\nB=#ef\nC=gh #ij\n", {"A": "ab#cd", "B": "#ef", "C": "gh"}),
    "a comment instead of a value": ("A= # choose one\nB=\n", {"A": "# choose one", "B": ""}),
    "a reference to the environment": (
        "A=${SITE_PASSWORD}\nB=x-$SITE_PASSWORD\n",
        {"A": "kT9vx2Qw8zLm4Rb", "B": "x-kT9vx2Qw8zLm4Rb"},
    ),
    "a reference to a line above": (
        'HOST=registry.local\nREGISTRY="${HOST}:5000/"\n',
        {"HOST": "registry.local", "REGISTRY": "registry.local:5000/"},
    ),
    "the environment before the file": (
        "SITE_PASSWORD=other\nA=$SITE_PASSWORD\n",
        {"SITE_PASSWORD": "other", "A": "kT9vx2Qw8zLm4Rb"},
    ),
    "defaults": (
        "A=${NONE:-x}\nB=${NOTHING:-x}\nC=${NOTHING-x}\nD=${NONE:-${SITE_PASSWORD}!}\nE=${SITE_PASSWORD:+set}\n",
        {"A": "x", "B": "x", "C": "", "D": "kT9vx2Qw8zLm4Rb!", "E": "set"},
    ),
    "a variable that is not set": ("A=a$NONE\nB=${NONE}b\n", {"A": "a", "B": "b"}),
    "dollar signs": (
        "A=p$$w\nB=\"p\\$w\"\nC=5$\nD=$1\nE='$SITE_PASSWORD'\n",
        {"A": "p$w", "B": "p$w", "C": "5$", "D": "$1", "E": "$SITE_PASSWORD"},
    ),
    "export": ("export A=1\n  export\tB='2'\nexport_C=3\n", {"A": "1", "B": "2", "export_C": "3"}),
    "Windows line ends": ('\ufeffA=1\r\nB="2"\r\n\r\n# why\r\nC=3 # why\r\n', {"A": "1", "B": "2", "C": "3"}),
    "a name that is there twice": ("A=old\nB=$A\nA=new\n", {"A": "new", "B": "old"}),
    "spaces around": ("  A = 1  \nB =\t2\t\nC= a b  c \n", {"A": "1", "B": "2", "C": "a b  c"}),
    "base64 and URLs": (
        "A=ab/c+d==\nB=amqp://u:p@h:5672/%2F?x=1#y\n",
        {"A": "ab/c+d==", "B": "amqp://u:p@h:5672/%2F?x=1#y"},
    ),
    "backslashes": (
        "A=a\\tb\\\\\nB=\"a\\tb\\\\c\\d\"\nC='a\\tb\\\\'\n",
        {"A": "a\\tb\\\\", "B": "a\tb\\c\\d", "C": "a\\tb\\\\"},
    ),
    "several lines in quotes": (
        'KEY="-----BEGIN\n# no comment\n-----END"\nA=1',
        {"KEY": "-----BEGIN\n# no comment\n-----END", "A": "1"},
    ),
    "names alone and with a colon": ("SITE_PASSWORD\nNONE\nA: 1\n", {"SITE_PASSWORD": "kT9vx2Qw8zLm4Rb", "A": "1"}),
}


@pytest.mark.parametrize("name", FILES)
def test_values_match_docker_compose(tmp_path, name):
    text, expected = FILES[name]
    (tmp_path / ".env").write_bytes(text.encode())
    assert read_env(tmp_path / ".env", SITE) == expected
