import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Displays the result of a metric query, with links to the lines that it aggregates. */
import { useSignal } from '@preact/signals';
import { useEffect, useMemo } from 'preact/hooks';
import * as api from './api';
import { Chart } from './chart';
import { useLoad } from './load';
import { PlanDisclosure, PlanTables } from './plan';
import { Failure, Pending } from './report';
import { logSources } from './sources';
import { following, navigate, refreshCount, utc, view } from './state';
import { MS, SECOND, axisTicks, formatTick, formatTimeInput, isLive, niceStep, resolveRange, secondsToNanos, } from './time';
const REFRESH_INTERVAL_MS = 10_000;
/** Converts a query result to chart series, in descending order of their sums. */
function toSeries(result) {
    const series = result.map(({ metric, values }) => ({
        name: Object.entries(metric)
            .map(([name, value]) => `${name}=${value}`)
            .join(' ') || 'value',
        points: values.map(([x, y]) => ({ x, y })),
        sum: values.reduce((sum, [, value]) => (Number.isFinite(value) ? sum + value : sum), 0),
    }));
    return series.sort((a, b) => b.sum - a.sum);
}
function withZeros(result, { start, end }, step) {
    const length = Math.floor(Number((end - start) / SECOND) / step) + 1;
    const times = Array.from({ length }, (_, i) => Number(start / SECOND) + i * step);
    return result.map(({ metric, values }) => {
        const known = new Map(values);
        return { metric, values: times.map((time) => [time, known.get(time) ?? 0]) };
    });
}
/** Returns an axis in Unix seconds that covers `span` and all points. */
function timeAxis(span, step, series, utc) {
    const start = series.reduce((min, { points }) => Math.min(min, points[0].x), Number(span.start / MS) / 1000);
    const end = series.reduce((max, { points }) => Math.max(max, points.at(-1).x), Number(span.end / MS) / 1000);
    const length = end - start || 1;
    const ticks = axisTicks(start, end - length * 0.03, innerWidth < 600 ? 3 : 8, utc);
    return {
        position: (time) => (time - start) / length,
        value: (position) => start + position * length,
        ticks: ticks.map((time) => [time, formatTick(time, length, utc)]),
        describe: (time) => formatTimeInput(secondsToNanos(time), utc),
        maxGap: step * 1.5,
    };
}
/** Shows the lines that the chart aggregates. The first point also covers the lines of its window before the range. */
function showLines({ query, windowSeconds, offsetSeconds }) {
    const { range } = view.value;
    const { start, end } = resolveRange(range);
    const from = start - secondsToNanos(offsetSeconds + windowSeconds);
    const to = offsetSeconds ? String(end - secondsToNanos(offsetSeconds)) : range.to;
    navigate({ query, tab: 'lines', range: { from: String(from > 0n ? from : SECOND), to } });
}
export function MetricChart({ queryForStep, points = 240, hidesSources, isAdditive, deadlineMs, onError }) {
    /** The plan of the first load. Refreshes mostly read the results cache. */
    const plan = useSignal(undefined);
    const { from, to } = view.value.range;
    const step = useMemo(() => niceStep(resolveRange({ from, to }), points), [from, to, refreshCount.value]);
    const text = queryForStep(step);
    const { value, error, isStale, isLoading } = useLoad(async (abort, isRefresh) => {
        const span = resolveRange({ from, to });
        // Points at multiples of the step stay in place, so a refresh can use cached results.
        const start = span.start - (span.start % (BigInt(step) * SECOND));
        // A point stands for the step before it, so the newest lines of a range that has ended need one more.
        const end = hidesSources && !isLive({ from, to }) ? span.end + BigInt(step) * SECOND - 1n : span.end;
        if (!isRefresh)
            plan.value = undefined;
        const series = await api.queryRange(text, start, end, step, abort, (executed) => (plan.value ??= executed));
        return { series: toSeries(isAdditive ? withZeros(series, { start, end }, step) : series), span };
    }, [text, from, to], { refreshMs: isLive({ from, to }) && following.value ? REFRESH_INTERVAL_MS : 0, deadlineMs });
    useEffect(() => void onError?.(value ? '' : (error ?? '')), [error]);
    if (!value || isLoading)
        return _jsx(Pending, { name: "Chart", error: error });
    const { series, span } = value;
    const sources = hidesSources ? [] : logSources(text);
    const links = plan.value && (_jsxs("div", { class: "legend", children: [sources.map((source, i) => (_jsxs("button", { class: "link", onClick: () => showLines(source), children: ["Show the lines behind these numbers", sources.length > 1 && _jsxs("code", { children: [" ", source.query] }), sources.length > 1 && source.offset && _jsxs("code", { children: [" offset ", source.offset] })] }, i))), _jsx(PlanDisclosure, { children: _jsx(PlanTables, { plan: plan.value, caption: "Steps to evaluate the query" }) })] }));
    const zoom = (from, to) => {
        if (to - from >= step)
            navigate({ range: { from: String(secondsToNanos(from)), to: String(secondsToNanos(to)) } });
    };
    return (_jsxs("div", { class: "chart", children: [_jsx(Failure, { name: "Chart", error: error, isStale: isStale }), series.length ? (_jsx(Chart, { label: `${series.length} series`, series: series, axis: timeAxis(span, step, series, utc.value), onZoom: zoom, children: links })) : (_jsxs(_Fragment, { children: [links, _jsx("div", { class: "empty", children: "No data in this time range." })] }))] }));
}
