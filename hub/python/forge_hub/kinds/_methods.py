"""`hub.kinds`: one method for each built-in kind."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any, TypeVar

from .._help import with_fields
from ..files._inputs import PathLike
from ..jobs import _options
from ..jobs._job import Job, core_of
from ..transport._transport import Transport
from . import _kinds
from ._results import DECODERS, Estimate, Losses, Video

T = TypeVar("T")


class Kinds:
    """Starts jobs of the built-in kinds, like ``forge submit``. This is the type of ``hub.kinds``.

    The keywords of each method are fields of the kind's spec. `JobOptions` go to `Runner.options`, as in
    ``hub.options(priority=9).kinds.monte_carlo("pi", seed=1)``.

    A field that is a file accepts a path, an array or a DataFrame, which is uploaded, as well as a blob's digest and a
    finished job's output file, such as ``"j12:C.npy"``.
    """

    def __init__(self, transport: Transport, options: Callable[[], dict[str, Any]]) -> None:
        self._transport = transport
        #: Returns the job's options, or raises if one does not apply. Tab completion must not trigger that.
        self._options = options

    @with_fields
    def monte_carlo(self, model: str, **fields: Any) -> Job[Estimate]:
        """Start a Monte Carlo simulation, whose result is an `Estimate`.

        Parameters
        ----------
        model : str
            ``pi``, ``european``, ``asian``, ``barrier``, ``heston``, ``integral``, ``expr``, ``portfolio_var`` or
            ``bootstrap``.
        **fields
            The model's parameters, and `samples`, `seed`, `antithetic`, `quantiles`, `hist` (bin edges) and the other
            fields that `help` lists. Write a parameter as a keyword of its own, as in ``spot=100``.
            Lists may be NumPy arrays. pandas objects, DataArrays and dicts are aligned by their labels.

        Examples
        --------
        >>> hub.kinds.monte_carlo("expr", expression="max(z0, 0)", samples=1e7, quantiles=[0.99]).result()
        """
        fields = self._with_options("monte_carlo", fields)
        return self._started(_kinds.monte_carlo(self._transport, model, fields))

    @with_fields
    def blas(self, A: Any, B: Any = None, *, op: str | None = None, **fields: Any) -> Job[Any]:
        """Start a matrix operation, by default ``A @ B``. Labelled operands are aligned, and label the result.

        Parameters
        ----------
        A, B : array_like, DataFrame, Series, DataArray, or path of a `.npy` matrix
            Two matrices, a matrix and a vector, or two equally long stacks of matrices. ``syrk`` and ``cholesky`` take
            only `A`. The arithmetic is in float64.
        op : str, optional
            ``gemm``, ``gemv``, ``gemm_batched``, ``syrk`` or ``cholesky``. By default, the operands' dimensions select
            one of the first three.
        **fields
            `transA`, `alpha`, `C` and the other fields that `help` lists.

        Examples
        --------
        >>> hub.kinds.blas(returns, weights).result()
        >>> hub.kinds.blas(covariance, op="cholesky").result()
        """
        if op is not None or B is None:
            return self._submit("blas", op=op, A=A, B=B, **fields)
        fields = self._with_options("blas", fields)
        return self._started(_kinds.matmul(self._transport, A, B, fields))

    @with_fields
    def climate_pca(self, data: Any, *, dim: Hashable = "time", **fields: Any) -> Job[Any]:
        """Start an empirical orthogonal function (EOF) analysis.

        The result is an xarray Dataset on the input's coordinates, with ``eof``, ``pc``, ``eigenvalue``,
        ``variance_fraction``, their standard errors ``north_error`` and ``variance_fraction_error``, which assume
        independent samples, and ``weight``. For NumPy or pandas, it is a dict of all but ``weight``.
        `Job.save` downloads all output files, including any reconstruction.

        Parameters
        ----------
        data : DataArray, DataFrame, ndarray, path, or an iterable of them
            The field, or its consecutive parts or ensemble members. An array's first axis is time.
        dim : str or tuple of str
            The dimension of a DataArray's samples, or for an ensemble two, as in ``("run", "time")``. A dimension such
            as ``member`` or ``realization`` is recognized by itself. ``pc`` has the same dimensions.
        **fields
            `modes`, `deseasonalize`, `detrend`, `area` and the other fields that `help` lists.

        Examples
        --------
        >>> hub.kinds.climate_pca(dataset["sst"], modes=5, deseasonalize="monthly").result()["eof"].sel(mode=1).plot()
        """
        fields = self._with_options("climate_pca", fields)
        return self._started(_kinds.climate_pca(self._transport, data, dim, fields))

    @with_fields
    def cat_model(self, tracks: Any, exposure: Any, **fields: Any) -> Job[Losses]:
        """Start a tropical cyclone catastrophe model, whose result is `Losses`. Reading that needs pandas.

        Parameters
        ----------
        tracks : DataFrame or path
            Storm tracks, as IBTrACS, HURDAT2, STORM, IRIS or a plain table, whose columns `tracks_columns` can name.
        exposure : DataFrame or path
            OED locations, or the columns ``lat``, ``lon`` and ``value``.
        **fields
            `members`, `years_simulated`, `return_periods`, `group_by` and the other fields that `help` lists.
        """
        return self._submit("cat_model", tracks=tracks, exposure=exposure, **fields)

    @with_fields
    def ffmpeg(self, input: PathLike, **fields: Any) -> Job[Video]:
        """Start transcoding a video, whose result is a `Video`. Agents need ffmpeg.

        Parameters
        ----------
        input : path
        **fields
            `video`, `audio`, `container` and the other fields that `help` lists. A dotted name stands for nested dicts,
            so ``video.args.crf`` is ``video={"args": {"crf": 20}}``.

        Examples
        --------
        >>> hub.kinds.ffmpeg("talk.mov", video={"height": 720, "args": {"crf": 20}}).result().save("talk.mp4")
        """
        return self._submit("ffmpeg", input=input, **fields)

    def _submit(self, kind: str, /, **fields: Any) -> Job[Any]:
        """Start a job whose fields need no preparation."""
        status, label = _kinds.submit(self._transport, kind, self._with_options(kind, fields))
        if kind not in DECODERS:
            return self._started(Job(self._transport, status))
        return self._started(_kinds.BuiltinJob(self._transport, status, label))

    def _with_options(self, kind: str, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fields together with the options that go to the hub. No field has the name of such an option."""
        _options.reject_keywords(kind, fields.keys() & _options.JobOptions.__optional_keys__)
        options = self._options()
        options.pop("progress", None)
        return {**fields, **options}

    def _started(self, job: Job[T]) -> Job[T]:
        core_of(job).progress = self._options().get("progress")
        return job
