"""The results of the built-in kinds, decoded from their result documents."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..display import _display
from ..errors import InvalidRequestError
from ..files import _blobs
from ..transport._transport import Transport

if TYPE_CHECKING:
    import pandas

Document = dict[str, Any]

#: The extensions that suit a container besides its own name. WebM is a subset of Matroska.
_OTHER_EXTENSIONS = {"mp4": "m4v", "webm": "mkv"}
#: What the mean of each Monte Carlo model estimates.
_QUANTITIES = {
    **dict.fromkeys(("european", "asian", "barrier", "heston"), "price"),
    "pi": "estimate of π",
    "integral": "integral",
    "expr": "expected value",
    "portfolio_var": "mean return",
}


def exact(value: Any) -> Any:
    """Return a result document with each float taken from its bits, which unlike JSON can be NaN or infinite."""
    if isinstance(value, list):
        return [exact(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {"value", "bits"}:
        return struct.unpack(">d", int(value["bits"], 16).to_bytes(8, "big"))[0]
    return {name: exact(item) for name, item in value.items()}


@dataclass(frozen=True)
class Histogram:
    """The `counts` between `edges`, as for ``matplotlib.pyplot.stairs``, and those `under` and `over` all bins.

    `counts_stderr` has the standard error of each count.
    """

    counts: list[int]
    edges: list[float]
    under: int
    over: int
    counts_stderr: list[float] = field(default_factory=list)


@dataclass(frozen=True, repr=False)
class Estimate:
    """The result of `Kinds.monte_carlo`. It prints the quantity that its model is for.

    That is `mean` and `stderr` for prices, integrals and expected values, `value_at_risk` for ``portfolio_var``, and
    `mean` and `bootstrap_stderr` for ``bootstrap``. For every model, ``float()`` returns the mean.

    Attributes
    ----------
    mean : float
        The mean of the samples.
    stderr : float or None
        The standard error of `mean`. It is the error of the simulation, which more `samples` reduce.
    variance : float or None
        The sample variance, if it was among the `outputs`.
    variance_stderr : float or None
    samples : int
    quantiles, expected_shortfall : dict of float to float
        For each requested probability, the quantile and the mean of the tail beyond it.
    quantile_intervals : dict of float to tuple of float
        The 95% confidence interval of each quantile.
    expected_shortfall_stderr : dict of float to float
    histogram : Histogram or None
    document : dict
        The complete result document.
    assets : tuple or None
        The labels of a portfolio's assets, in the order in which they were submitted.
    attrs : dict
        The names and attributes of the arguments, under keys such as ``weights_name``.
    model : str
        The model that was sampled, such as ``european``.
    """

    mean: float
    stderr: float | None
    variance: float | None
    samples: int
    quantiles: dict[float, float]
    expected_shortfall: dict[float, float]
    histogram: Histogram | None
    document: Document
    assets: tuple[Any, ...] | None = None
    attrs: dict[str, Any] = field(default_factory=dict, compare=False)
    variance_stderr: float | None = None
    quantile_intervals: dict[float, tuple[float, float]] = field(default_factory=dict)
    expected_shortfall_stderr: dict[float, float] = field(default_factory=dict)
    model: str = ""

    @property
    def value_at_risk(self) -> dict[float, float]:
        """For ``portfolio_var``, the loss at each confidence level, such as 0.99. It is the negated 0.01 quantile."""
        return {round(1 - q, 12): -self.quantiles[q] for q in self._loss_probabilities()}

    @property
    def bootstrap_stderr(self) -> float | None:
        """For ``bootstrap``, the standard error of the statistic, which is the standard deviation of its resamples."""
        if self.model != "bootstrap" or self.stderr is None:
            return None
        return self.stderr * math.sqrt(self.samples)

    def __float__(self) -> float:
        return self.mean

    def __format__(self, spec: str) -> str:
        return format(self.mean, spec) if spec else repr(self)

    def __repr__(self) -> str:
        return "; ".join(f"{label} {value}" for label, value in self._headline().items())

    def _loss_probabilities(self) -> list[float]:
        """Return the probabilities of a portfolio's quantiles that are losses, the rarest first."""
        return sorted(q for q in self.quantiles if q < 0.5) if self.model == "portfolio_var" else []

    def _headline(self) -> dict[str, str]:
        """Return the quantities that the model is for, by their labels."""
        if probabilities := self._loss_probabilities():
            q = probabilities[0]
            low, high = self.quantile_intervals.get(q, (self.quantiles[q],) * 2)
            level = f"{100 - 100 * q:g}%"
            return {
                f"{level} VaR": _display.interval(-self.quantiles[q], -high, -low),
                f"{level} ES": _with_error(-self.expected_shortfall[q], self.expected_shortfall_stderr.get(q)),
            }
        if self.model == "bootstrap":
            headline = {"estimate": _with_error(self.mean, self.bootstrap_stderr, "bootstrap standard error")}
            if {0.025, 0.975} <= self.quantiles.keys():
                ends = (_rounded(self.quantiles[q], self.bootstrap_stderr or 0) for q in (0.025, 0.975))
                headline["95% CI"] = " to ".join(ends)
            return headline
        return {_QUANTITIES.get(self.model, "mean"): _with_error(self.mean, self.stderr)}

    def _repr_html_(self) -> str:
        variance = None if self.variance is None else _with_error(self.variance, self.variance_stderr)
        headline = {label[0].upper() + label[1:]: value for label, value in self._headline().items()}
        facts = headline | {"Samples": f"{self.samples:,}", "Variance": variance}
        rows = [
            {
                "Quantile": f"p{100 * q:g}",
                "Value": _display.interval(value, *self.quantile_intervals.get(q, (value, value))),
                "Expected shortfall ± SE": _display.estimate(
                    self.expected_shortfall[q], self.expected_shortfall_stderr.get(q)
                ),
            }
            for q, value in self.quantiles.items()
        ]
        return _display.card("Monte Carlo estimate", facts, _display.table(rows) if rows else "")


@dataclass(frozen=True, repr=False, eq=False)
class Losses:
    """The result of `Kinds.cat_model`. Losses are gross: after deductibles and limits.

    Attributes
    ----------
    aal, aal_stderr : float
        The average annual loss, and its standard error, which is NaN without synthetic tracks.
    curves : pandas.DataFrame
        Losses by return period: ``oep`` and ``frequency``, and with `years_simulated` also ``aep``, ``tvar`` and
        ``tvar_stderr``. Columns such as ``aep_low`` and ``aep_high`` bound the 95% confidence intervals.
    elt : pandas.DataFrame
        The event loss table, with each event's ``storm_id``.
    document : dict
        The complete result document, including the ``ground_up`` losses.
    attrs : dict
        The names and attributes of the arguments, under keys such as ``exposure_currency``.
    groups : pandas.DataFrame or None
        With `group_by`, each group's ``aal``, ``aal_stderr``, ``ground_up_aal`` and ``ground_up_aal_stderr``, indexed
        by its labels. ``math.fsum(groups.aal)`` equals `aal`.
    ylt : pandas.DataFrame or None
        With ``export=["ylt"]``, the year loss table: a row for each damaging event of each simulated year.
    group_elt : pandas.DataFrame or None
        With ``export=["group_elt"]``, each event's losses in each group that it damages, indexed like `groups`.
    """

    aal: float
    aal_stderr: float
    curves: pandas.DataFrame
    elt: pandas.DataFrame
    document: Document
    attrs: dict[str, Any] = field(default_factory=dict, compare=False)
    groups: pandas.DataFrame | None = None
    ylt: pandas.DataFrame | None = None
    group_elt: pandas.DataFrame | None = None

    def __repr__(self) -> str:
        return f"AAL {self._rounded_aal()} from {len(self.elt):,} events\n{self._rounded_curves().to_string()}"

    def _repr_html_(self) -> str:
        facts = {"AAL": self._rounded_aal(), "Events": f"{len(self.elt):,}"}
        return _display.card("Modelled losses", facts, self._rounded_curves().to_html())

    def _rounded_aal(self) -> str:
        """Return the AAL with its standard error, or with two digits if it has none."""
        return _rounded(self.aal, self.aal) if math.isnan(self.aal_stderr) else _with_error(self.aal, self.aal_stderr)

    def _rounded_curves(self) -> pandas.DataFrame:
        """Return the curves as text, with the digits that their errors support."""
        import pandas

        columns = {}
        for name in ("oep", "aep"):
            if name in self.curves:
                points = self.document[name]
                cells = [_interval(each["loss"], each.get("low"), each.get("high")) for each in points]
                columns[f"{name.upper()} (95% CI)"] = cells
        if "tvar" in self.curves:
            columns["TVaR ± SE"] = [_tail(each["loss"], each["stderr"]) for each in self.document["tvar"]]
        return pandas.DataFrame(columns, index=self.curves.index)


def _with_error(value: float, error: float | None, meaning: str = "standard error") -> str:
    """Return a value with its error, if it has one, and say what that error is."""
    text = _display.estimate(value, error)
    return f"{text} ({meaning})" if "±" in text else text


def _rounded(value: float, uncertainty: float) -> str:
    """Round a value at the second significant digit of its uncertainty."""
    return _display.estimate(value, uncertainty).partition(" ± ")[0]


def _interval(value: float, low: float | None, high: float | None) -> str:
    if low is None or high is None or low == high:
        return _rounded(value, value / 10)
    if math.isinf(high):
        return f"{_rounded(value, value)} (at least {_rounded(low, low)})"
    # The bounds can be nearly equal, as when many events reach a limit, but the model is never that precise.
    half_width = (high - low) / 2 if high - low >= value / 50 else value / 10
    return f"{_rounded(value, half_width)} ({_rounded(low, half_width)} to {_rounded(high, half_width)})"


def _tail(value: float, error: float) -> str:
    return f"{_rounded(value, value)} ± ?" if math.isnan(error) else _display.estimate(value, error)


@dataclass(frozen=True)
class Video:
    """The result of `Kinds.ffmpeg`. The file stays on the hub until you `save` it.

    Attributes
    ----------
    container : str
    width, height, frames, size_bytes : int
    document : dict
        The complete result document, including the audio and subtitle tracks.
    """

    container: str
    width: int
    height: int
    frames: int
    size_bytes: int
    document: Document = field(repr=False)
    _transport: Transport = field(repr=False, compare=False)

    def save(self, path: str | PathLike[str]) -> Path:
        """Download the video to a file, replacing any that exists, and return its path.

        The video is not converted, so an extension that does not suit its `container` is an `InvalidRequestError`.
        """
        path = Path(path).expanduser()
        if path.suffix[1:].lower() not in ("", self.container, _OTHER_EXTENSIONS.get(self.container)):
            detail = f"cannot save a video whose container is {self.container} with the extension `{path.suffix}`"
            fix = f"save it as `{path.stem}.{self.container}`, or submit the job with another `container`"
            raise InvalidRequestError(detail, "invalid_request", [fix])
        digest = self.document["output"]["digest"]
        _blobs.save(self._transport, f"/v1/blobs/{digest}", digest, path)
        return path

    def _repr_html_(self) -> str:
        facts = {
            "Container": self.container,
            "Resolution": f"{self.width}x{self.height}",
            "Frames": f"{self.frames:,}",
            "Size": f"{self.size_bytes / 1e6:,.1f} MB",
        }
        return _display.card("Video", facts)


def _estimate(_: Transport, document: Document) -> Estimate:
    quantiles = document["quantiles"] or ()
    with_errors = [each for each in quantiles if "low" in each]  # the documents of format 1 have none
    bins = document["hist"]
    histogram = None
    if bins:
        histogram = Histogram(bins["counts"], bins["edges"], bins["under"], bins["over"], bins.get("counts_stderr", []))
    return Estimate(
        mean=document["mean"],
        stderr=document["stderr"],
        variance=document["variance"],
        samples=document["samples"],
        quantiles={each["q"]: each["value"] for each in quantiles},
        expected_shortfall={each["q"]: each["expected_shortfall"] for each in quantiles},
        histogram=histogram,
        document=document,
        variance_stderr=document.get("variance_stderr"),
        quantile_intervals={each["q"]: (each["low"], each["high"]) for each in with_errors},
        expected_shortfall_stderr={each["q"]: each["expected_shortfall_stderr"] for each in with_errors},
    )


def _array(transport: Transport, file: Document) -> Any:
    import numpy

    # The array uses the download's own memory, which `numpy.load` would copy. The hub writes version 1.0 of the format.
    contents = _blobs.read_blob(transport, file["digest"])
    numpy.lib.format.read_magic(contents)
    shape, is_fortran, dtype = numpy.lib.format.read_array_header_1_0(contents)
    values = numpy.frombuffer(contents.getbuffer(), dtype, math.prod(shape), contents.tell())
    return values.reshape(shape, order="F" if is_fortran else "C")


def _eofs(transport: Transport, document: Document) -> Any:
    if document.get("netcdf"):
        import xarray

        file = _blobs.read_blob(transport, document["netcdf"]["digest"])
        return xarray.load_dataset(file, engine="scipy", decode_timedelta=False)
    import numpy

    per_mode = {"eigenvalue": "eigenvalues"}
    per_mode |= {name: name for name in ("variance_fraction", "variance_fraction_error", "north_error")}
    arrays = {name: numpy.array(document[key]) for name, key in per_mode.items() if document.get(key)}
    return arrays | {
        name: _array(transport, document[f"{name}s"]) for name in ("eof", "pc") if document.get(f"{name}s")
    }


def _unguarded(cell: str) -> str:
    """Remove the apostrophe that the hub puts before a cell that a spreadsheet would execute."""
    if not cell.startswith("'"):
        return cell
    text = cell[1:].lstrip()
    can_act = any(mark in text for mark in "(|!")
    is_executable = (text.startswith("=") and text != "=") or (text.startswith(("+", "-", "@")) and can_act)
    return cell[1:] if is_executable else cell


def _losses(transport: Transport, document: Document) -> Losses:
    import pandas

    curves: dict[str, dict[float, float]] = {}
    for curve in ("oep", "frequency", "aep", "tvar"):
        for point in document[curve]:
            for name in [name for name in point if name != "return_period"]:
                column = curves.setdefault(curve if name == "loss" else f"{curve}_{name}", {})
                column[point["return_period"]] = point[name]
    file = _blobs.read_blob(transport, document["elt"]["digest"])
    # IDs such as `007` and `NA` are neither numbers nor missing.
    elt = pandas.read_csv(file, dtype={"storm_id": str}, keep_default_na=False, float_precision="round_trip")
    elt["storm_id"] = elt["storm_id"].map(_unguarded)
    frame = pandas.DataFrame(curves).rename_axis("return_period")
    ylt = None
    if document.get("ylt"):
        ylt = pandas.read_csv(_blobs.read_blob(transport, document["ylt"]["digest"]), float_precision="round_trip")
    groups, group_elt = (_by_group(transport, document, name) for name in ("groups", "group_elt"))
    if group_elt is not None:
        group_elt = group_elt.astype({"track": int, "member": int})
    aal, stderr = document["aal"], document["aal_stderr"]
    return Losses(aal, stderr, frame, elt, document, groups=groups, ylt=ylt, group_elt=group_elt)


def _by_group(transport: Transport, document: Document, name: str) -> pandas.DataFrame | None:
    """Read a table whose first columns are the labels of groups, if the document has it."""
    import pandas

    if not document.get(name):
        return None
    file = _blobs.read_blob(transport, document[name]["digest"])
    table = pandas.read_csv(file, dtype=str, keep_default_na=False).rename(columns=_unguarded)
    labels = list(table.columns[: len(document["largest_groups"][0]["label"])])
    table[labels] = table[labels].apply(lambda column: column.map(_unguarded))
    # pandas numbers a column that has the name of a label, such as `rate`.
    return table.set_index(labels).astype(float).rename(columns=lambda name: name.removesuffix(".1"))


def _video(transport: Transport, document: Document) -> Video:
    width, height = document["resolution"]
    size = document["output"]["bytes"]
    return Video(document["container"], width, height, document["frames"], size, document, transport)


#: For each built-in kind, the function that decodes its result document.
DECODERS: dict[str, Callable[[Transport, Document], Any]] = {
    "monte_carlo": _estimate,
    "blas": lambda transport, document: _array(transport, document["C"]),
    "climate_pca": _eofs,
    "cat_model": _losses,
    "ffmpeg": _video,
}
