"""Recurse with a cache."""

import functools

import forge_hub

hub = forge_hub.Client()


@functools.cache
def fib(n):
    return n if n < 2 else fib(n - 1) + fib(n - 2)


assert hub.map(fib, [10, 20]) == [55, 6765]
