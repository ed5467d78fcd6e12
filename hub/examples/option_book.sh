#!/bin/sh
# Prices four options and prints the results as one table.
set -eu
market='spot=100 rate=0.05 dividend_yield=0.01 volatility=0.25 maturity=1'
book="book=$(date +%s)"
price() { # NAME MODEL key=value…
    name=$1 model=$2
    shift 2
    # shellcheck disable=SC2086 # word splitting of $market is intended
    forge submit monte_carlo "model=$model" $market "$@" samples=2e6 seed=42 outputs=mean,stderr,hist \
        hist.edges=0,2,4,6,8,10,12,14,16,18,20,22,24,26,28,30,32,34,36,38,40 --name "$name" --label "$book" --detach > /dev/null
}
price "call, strike 100" european strike=100 option=call
price "put, strike 95" european strike=95 option=put
price "Asian call, monthly" asian strike=100 option=call steps=12 averaging=arithmetic
price "up-and-out call at 140" barrier strike=100 option=call steps=52 barrier=140 direction=up knock=out
forge job wait --label "$book"
forge job result last --plot option_book.svg
