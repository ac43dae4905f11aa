import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Charts a numeric field of several runs against step or time. See "Curves" in docs/api.md. */
import { useMemo } from 'preact/hooks';
import { get, rfc3339ToNanos } from './api';
import { Chart } from './chart';
import { useLoad } from './load';
import { Failure, Warnings } from './report';
import { formatValue, linearAxis, widen } from './scale';
import { following, navigate, smoothing, view } from './state';
import { isLive, resolveRange } from './time';
/** The server's limit on the number of `query` parameters. */
const MAX_RUNS = 20;
const REFRESH_INTERVAL_MS = 30_000;
/** The built-in values of the parameter `x`. */
const AXES = new Map([
    ['step', 'step'],
    ['epoch', 'epoch'],
    ['time', 'elapsed time'],
    ['index', 'value number'],
]);
const TIME_UNITS = [
    [86400, 'd'],
    [3600, 'h'],
    [60, 'min'],
    [1, 's'],
];
const toNumber = (value) => Number(String(value).replace('Inf', 'Infinity'));
function toSeries(report, runs) {
    return report.series.map(({ field, last, points }, i) => ({
        name: runs[i].name,
        note: !points.length ? `has no ${report.field}` : field === report.field ? '' : field,
        last: last === null ? undefined : toNumber(last),
        points: points.map(({ y, timestamp, ...rest }) => ({ ...rest, y: toNumber(y), at: rfc3339ToNanos(timestamp) })),
    }));
}
/** Returns the exponential moving average, corrected for its start. The band keeps the original values. */
function smooth(points, weight) {
    let sum = 0;
    let total = 0;
    return points.map((point) => {
        if (!Number.isFinite(point.y))
            return point;
        sum = sum * weight + point.y;
        total = total * weight + 1;
        const y = sum / total;
        return {
            ...point,
            y,
            unsmoothed: point.y,
            min: Math.min(y, point.min ?? point.y),
            max: Math.max(y, point.max ?? point.y),
        };
    });
}
/** Formats seconds as `4.5 s`, `3 min 20 s` or `26 h 5 min`. */
function formatElapsed(seconds) {
    const minutes = Math.floor(seconds / 60);
    if (minutes < 1)
        return `${formatValue(seconds)} s`;
    if (minutes < 60)
        return `${minutes} min ${Math.floor(seconds % 60)} s`;
    return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}
function horizontalAxis(x, series) {
    const ends = series.flatMap(({ points }) => (points.length ? [points[0].x, points.at(-1).x] : []));
    const [min, max] = widen(Math.min(...ends), Math.max(...ends));
    const [unit, suffix] = x === 'time' ? (TIME_UNITS.find(([unit]) => max >= 3 * unit) ?? [1, 's']) : [1, ''];
    const isCount = (x === 'step' || x === 'index') && max - min >= 1;
    const { position, ticks } = linearAxis(min / unit, max / unit, innerWidth < 600 ? 4 : 10, isCount ? 1 : 0);
    return {
        position: (value) => position(value / unit),
        value: (position) => min * (1 - position) + max * position,
        ticks: ticks.map(([value, label]) => [value * unit, `${label} ${suffix}`]),
        describe: (value) => x === 'time'
            ? formatElapsed(value)
            : `${AXES.get(x) ?? x} ${isCount ? Math.round(value) : formatValue(value, 6)}`,
    };
}
export function Curves({ runs, range }) {
    const { field, x } = view.value;
    const charted = runs.slice(0, MAX_RUNS);
    const { value, error, isStale, isLoading } = useLoad(async (abort) => {
        const path = `api/v1/curves?${new URLSearchParams(charted.map(({ query }) => ['query', query]))}`;
        const report = await get(path, abort, { ...resolveRange(range), field, x });
        return { report, runs: charted, series: toSeries(report, charted) };
    }, [charted, range, field, x], { refreshMs: isLive(range) && following.value ? REFRESH_INTERVAL_MS : 0 });
    return (_jsxs("section", { class: "chart curves", "aria-label": "Curves", "aria-busy": isLoading, children: [_jsx(Failure, { name: "Curves", error: error, isStale: isStale }), value ? _jsx(CurveChart, { ...value, range: range }) : isLoading && _jsx("p", { class: "muted", children: "Loading\u2026" }), runs.length > MAX_RUNS && _jsxs("p", { class: "muted", children: ["Only the first ", MAX_RUNS, " runs are charted."] })] }));
}
function CurveChart({ report, runs, series, range, }) {
    const weight = Number(smoothing.value);
    const smoothed = useMemo(() => (weight ? series.map((one) => ({ ...one, points: smooth(one.points, weight) })) : series), [series, weight]);
    const nameRun = (warning) => warning.replace(/^query (\d+)/, (_, number) => `run ${runs[number - 1].name}`);
    const warnings = _jsx(Warnings, { warnings: report.warnings.map(nameRun) });
    if (!report.fields.length && !series.some(({ points }) => points.length))
        return (_jsxs(_Fragment, { children: [_jsx("p", { class: "muted", children: "No numeric fields to chart, such as loss=0.41, in this time range." }), warnings] }));
    const axisName = (name) => AXES.get(name) ?? name;
    const options = (names, label = (name) => name) => [...new Set(names)].map((name) => (_jsx("option", { value: name, children: label(name) }, name)));
    const showLine = (index, { at }) => navigate({ query: runs[index].query, tab: 'lines', range, at, order: 'oldest' });
    const hasBand = series.some(({ points }) => points.some(({ min, max }) => min !== max));
    return (_jsxs(Chart, { label: `${report.field} against ${axisName(report.x)} for ${runs.map(({ name }) => name).join(', ')}`, series: smoothed, axis: horizontalAxis(report.x, series), onPick: showLine, controls: _jsxs(_Fragment, { children: [_jsxs("label", { children: ["Chart", _jsx("select", { "aria-label": "Chart field", value: report.field, onChange: (event) => navigate({ field: event.currentTarget.value }), children: options([...report.fields, report.field]) })] }), _jsxs("label", { children: ["against", _jsx("select", { "aria-label": "Chart against", value: report.x, onChange: (event) => navigate({ x: event.currentTarget.value }), children: options([...AXES.keys(), ...report.fields, report.x], axisName) })] }), _jsxs("label", { children: ["Smoothing", _jsx("input", { type: "range", min: "0", max: "0.99", step: "0.01", value: smoothing.value, onInput: (event) => (smoothing.value = event.currentTarget.value) })] })] }), children: [warnings, _jsxs("p", { class: "muted", children: ["Click a point to show its line.", hasBand &&
                        ' Where a point stands for several lines, the curve is their mean and the band spans their values.'] })] }));
}
