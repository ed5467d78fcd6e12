"""Prices European and American puts with QuantLib, one call per option. Requires `pip install QuantLib`."""

import QuantLib as ql

import forge_hub

SPOT, RATE, VOLATILITY, DAYS = 100.0, 0.05, 0.2, 365


def price(option):
    """Return the value of a put by finite differences. Any other QuantLib model or engine fits here."""
    style, strike = option
    # QuantLib's objects cannot be pickled, so each call builds its own from plain values. The evaluation date is
    # global to a process, and workers are reused, so each call sets that too.
    today, day_count = ql.Date(2, ql.January, 2025), ql.Actual365Fixed()
    ql.Settings.instance().evaluationDate = today
    process = ql.BlackScholesProcess(
        ql.QuoteHandle(ql.SimpleQuote(SPOT)),
        ql.YieldTermStructureHandle(ql.FlatForward(today, RATE, day_count)),
        ql.BlackVolTermStructureHandle(ql.BlackConstantVol(today, ql.NullCalendar(), VOLATILITY, day_count)),
    )
    expiry = today + DAYS
    exercise = ql.AmericanExercise(today, expiry) if style == "american" else ql.EuropeanExercise(expiry)
    put = ql.VanillaOption(ql.PlainVanillaPayoff(ql.Option.Put, strike), exercise)
    put.setPricingEngine(ql.FdBlackScholesVanillaEngine(process, 800, 800))
    return put.NPV()


if __name__ == "__main__":
    book = [(style, strike) for style in ("european", "american") for strike in (90, 100, 110)]
    # On a cluster, use `forge_hub.Client()` instead.
    with forge_hub.local() as hub:
        for (style, strike), value in zip(book, hub.map(price, book), strict=True):
            print(f"{style} {strike:3} {value:8.4f}")
