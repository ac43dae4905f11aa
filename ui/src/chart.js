import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** A line chart with a legend table, for metric queries and training curves. Clicking a series isolates it. */
import { useSignal } from '@preact/signals';
import { useMemo } from 'preact/hooks';
import { formatValue, valueAxis } from './scale';
import { navigate, view } from './state';
const MAX_DRAWN_SERIES = 40;
const MAX_LISTED_SERIES = 200;
const COLOR_COUNT = 12;
/** The size of the SVG coordinate system, which is stretched to fit. */
const WIDTH = 1000;
const HEIGHT = 300;
/** The horizontal distance within which the pointer is on a point. */
const HIT_DISTANCE = 6;
/** The horizontal space that the label of a marker needs. */
const LABEL_DISTANCE = 80;
const isFinitePoint = ({ y }) => Number.isFinite(y);
/** Returns the point with the smallest `distance`. */
const nearest = (items, distance) => items.reduce((best, item) => (best && distance(best) <= distance(item) ? best : item), undefined);
/** Splits `points` wherever `isBoundary` holds for two neighbors. */
function split(points, isBoundary) {
    const parts = [];
    points.forEach((point, i) => i && !isBoundary(points[i - 1], point) ? parts.at(-1).push(point) : parts.push([point]));
    return parts;
}
function summarize(series, index) {
    const finite = series.points.filter(isFinitePoint);
    const count = (points) => points.reduce((sum, point) => sum + (point.count ?? 1), 0);
    const total = count(finite);
    const statistic = (start, step) => total ? finite.reduce(step, start) : undefined;
    return {
        ...series,
        index,
        color: `series-${index % COLOR_COUNT}`,
        last: series.last ?? series.points.at(-1)?.y,
        min: statistic(Infinity, (min, point) => Math.min(min, point.min ?? point.y)),
        max: statistic(-Infinity, (max, point) => Math.max(max, point.max ?? point.y)),
        mean: statistic(0, (mean, point) => mean + (point.unsmoothed ?? point.y) * ((point.count ?? 1) / total)),
        firstNonFinite: series.points.find((point) => !isFinitePoint(point)),
        nonFiniteCount: count(series.points) - total,
    };
}
/** Computes the vertical axis, and the paths and markers of each series. */
function layOut(visible, axis, isLogarithmic) {
    const isDrawable = (value) => Number.isFinite(value) && (!isLogarithmic || value > 0);
    const all = visible.flatMap(({ points }) => points);
    const values = all.flatMap(({ y, min = y, max = y }) => [y, min, max]).filter(isDrawable);
    const vertical = valueAxis(values.reduce((a, b) => Math.min(a, b), Infinity), values.reduce((a, b) => Math.max(a, b), -Infinity), isLogarithmic);
    const x = (value) => axis.position(value) * WIDTH;
    const y = (value) => (isDrawable(value) ? (1 - vertical.position(value)) * HEIGHT : HEIGHT);
    const coordinates = (points, key) => points.map((point) => `${x(point.x).toFixed(1)} ${y(point[key] ?? point.y).toFixed(1)}`).join('L');
    const labels = [];
    const curves = visible.map(({ index, color, points }) => {
        // Gaps are found first, so that the curve bridges values that cannot be drawn.
        const parts = split(points, (a, b) => b.x - a.x > (axis.maxGap ?? Infinity))
            .map((part) => part.filter((point) => isDrawable(point.y)))
            .filter((part) => part.length);
        const markers = split(points, (a, b) => isFinitePoint(a) || isFinitePoint(b) || b.x - a.x > (axis.maxGap ?? Infinity))
            .filter(([first]) => !isFinitePoint(first))
            .map((region) => ({ left: x(region[0].x), right: x(region.at(-1).x), text: formatValue(region[0].y) }));
        for (const { left, text } of markers)
            if (labels.every((label) => Math.abs(label.left - left) > LABEL_DISTANCE))
                labels.push({ left, text, color });
        const banded = parts.filter((part) => part.some(({ min, max }) => min !== max));
        const dots = parts.filter((part) => part.length === 1 || (points.length <= 30 && !axis.maxGap)).flat();
        return {
            index,
            color,
            markers,
            line: parts.map((part) => `M${coordinates(part, 'y')}`).join(''),
            band: banded.map((part) => `M${coordinates(part, 'max')}L${coordinates(part.toReversed(), 'min')}Z`).join(''),
            dots: dots.map((point) => `M${coordinates([point], 'y')}h0`).join(''),
        };
    });
    const hasHiddenValues = all.some((point) => isFinitePoint(point) && !isDrawable(point.y));
    return { vertical, x, y, curves, labels, hasHiddenValues };
}
export function Chart({ label, series, axis, controls, children, onZoom, onPick }) {
    const isolatedName = useSignal(undefined);
    /** The pointer, in SVG coordinates. */
    const pointer = useSignal(undefined);
    const dragStart = useSignal(undefined);
    const isLogarithmic = view.value.scale === 'log';
    const rows = useMemo(() => series.map(summarize), [series]);
    const isolated = rows.find(({ name }) => name === isolatedName.value);
    const visible = isolated ? [isolated] : rows.slice(0, MAX_DRAWN_SERIES);
    const { vertical, x, y, curves, labels, hasHiddenValues } = useMemo(() => layOut(visible, axis, isLogarithmic), [rows, isolated, axis, isLogarithmic]);
    /** Returns the point of a series at the horizontal position `left`. A marker takes precedence. */
    const pointAt = ({ points }, left) => {
        const distance = (point) => Math.abs(x(point.x) - left);
        const point = nearest(points, (point) => distance(point) - (isFinitePoint(point) ? 0 : HIT_DISTANCE / 2));
        if (!point || distance(point) <= HIT_DISTANCE)
            return point;
        const isCovered = axis.maxGap
            ? Math.abs(point.x - axis.value(left / WIDTH)) <= axis.maxGap / 2
            : left >= x(points[0].x) && left <= x(points.at(-1).x);
        return isCovered ? point : undefined;
    };
    const hitsAt = (at) => {
        const hits = visible.flatMap((row) => [pointAt(row, at.x)].flatMap((point) => (point ? [{ row, point }] : [])));
        const distance = ({ point }) => isFinitePoint(point) ? Math.hypot(x(point.x) - at.x, y(point.y) - at.y) : Math.abs(x(point.x) - at.x);
        return { hits, closest: nearest(hits, distance) };
    };
    const locate = (event) => {
        const { left, top, width, height } = event.currentTarget.getBoundingClientRect();
        const fraction = Math.max(0, Math.min(1, (event.clientX - left) / width));
        return { x: fraction * WIDTH, y: ((event.clientY - top) / height) * HEIGHT };
    };
    const onPointerUp = (event) => {
        const [start, end] = [dragStart.value, locate(event)];
        dragStart.value = undefined;
        if (start === undefined)
            return;
        const { closest } = hitsAt(end);
        if (Math.abs(end.x - start) > HIT_DISTANCE)
            onZoom?.(axis.value(Math.min(start, end.x) / WIDTH), axis.value(Math.max(start, end.x) / WIDTH));
        else if (closest)
            onPick?.(closest.row.index, closest.point);
    };
    const cursor = pointer.value;
    const hover = cursor && hitsAt(cursor);
    const hasNonFinite = rows.some((row) => row.firstNonFinite);
    const cell = (value) => (_jsx("td", { class: "number", children: value === undefined ? '–' : formatValue(value) }));
    return (_jsxs(_Fragment, { children: [_jsxs("div", { class: "chart-controls", children: [controls, _jsxs("label", { children: [_jsx("input", { type: "checkbox", checked: isLogarithmic, onChange: () => navigate({ scale: isLogarithmic ? '' : 'log' }) }), "Log scale"] }), hasHiddenValues && _jsx("span", { class: "muted", children: "Zero and negative values are not drawn on a log scale." }), !isolated && rows.length > visible.length && (_jsxs("span", { class: "muted", children: ["The chart shows the first ", visible.length, " series. Click another to see it."] }))] }), _jsxs("div", { class: "chart-plot", children: [_jsx("div", { class: "y-axis", "aria-hidden": "true", children: vertical.ticks.map(([value, text]) => (_jsx("span", { style: { top: `${(y(value) / HEIGHT) * 100}%` }, children: text }, value))) }), _jsxs("div", { class: "chart-area", children: [_jsxs("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label, class: onPick && hover?.closest ? 'clickable' : '', onPointerDown: (event) => {
                                    if (event.button)
                                        return;
                                    event.currentTarget.setPointerCapture(event.pointerId);
                                    pointer.value = locate(event);
                                    dragStart.value = pointer.value.x;
                                }, onPointerMove: (event) => (pointer.value = locate(event)), onPointerUp: onPointerUp, onPointerCancel: () => (dragStart.value = undefined), onPointerLeave: () => (pointer.value = undefined), children: [vertical.ticks.map(([value]) => (_jsx("line", { class: "grid", x1: "0", x2: WIDTH, y1: y(value), y2: y(value) }, value))), curves.map(({ index, color, markers, band, line, dots }) => (_jsxs("g", { class: color, children: [markers.map(({ left, right }) => (_jsxs("g", { class: "marker", children: [_jsx("rect", { x: left, width: right - left, height: HEIGHT }), _jsx("line", { x1: left, x2: left, y1: "0", y2: HEIGHT })] }, left))), band && _jsx("path", { class: "band", d: band }), line && _jsx("path", { class: "curve", d: line }), dots && _jsx("path", { class: "dots", d: dots })] }, index))), onZoom && cursor && dragStart.value !== undefined && (_jsx("rect", { class: "selection", x: Math.min(dragStart.value, cursor.x), width: Math.abs(cursor.x - dragStart.value), height: HEIGHT })), cursor && _jsx("line", { class: "crosshair", x1: cursor.x, x2: cursor.x, y1: "0", y2: HEIGHT }), hover?.hits
                                        .filter(({ point }) => isFinitePoint(point))
                                        .map(({ row, point }) => (_jsx("path", { class: `dots ${row.color}`, d: `M${x(point.x)} ${y(point.y)}h0` }, row.index)))] }), labels.map(({ left, text, color }) => (_jsx("span", { class: `marker-label ${color}`, style: { left: `${(left / WIDTH) * 100}%` }, children: _jsx("b", { children: text }) }, left))), _jsx("div", { class: "axis", "aria-hidden": "true", children: axis.ticks.map(([value, text]) => (_jsx("span", { style: { left: `${axis.position(value) * 100}%` }, children: text }, value))) })] })] }), children, _jsx("div", { class: "table-scroll", children: _jsxs("table", { "aria-label": "Legend", children: [_jsx("thead", { children: _jsxs("tr", { children: [_jsx("th", { children: cursor
                                            ? axis.describe(hover?.closest?.point.x ?? axis.value(cursor.x / WIDTH))
                                            : `${rows.length} series` }), hasNonFinite && _jsx("th", { children: "Not finite" }), [cursor ? 'Value' : 'Last', 'Min', 'Mean', 'Max'].map((name) => (_jsx("th", { class: "number", children: name })))] }) }), _jsx("tbody", { children: rows.slice(0, MAX_LISTED_SERIES).map((row) => {
                                const { firstNonFinite: first, nonFiniteCount: count } = row;
                                const nonFinite = first &&
                                    `${formatValue(first.y)} at ${axis.describe(first.x)}${count > 1 ? ` and ${count - 1} more` : ''}`;
                                return (_jsxs("tr", { class: isolated && isolated !== row ? 'dimmed' : '', children: [_jsxs("td", { children: [_jsxs("button", { class: "link", "aria-pressed": isolated === row, onClick: () => (isolatedName.value = isolated === row ? undefined : row.name), children: [_jsx("i", { class: `dot ${row.color}` }), row.name] }), row.note && _jsxs("span", { class: "muted", children: [" ", row.note] })] }), hasNonFinite && (_jsx("td", { class: "non-finite", children: first && onPick ? (_jsx("button", { class: "link", title: "Show the line", onClick: () => onPick(row.index, first), children: nonFinite })) : (nonFinite) })), cell(cursor ? pointAt(row, cursor.x)?.y : row.last), cell(row.min), cell(row.mean), cell(row.max)] }, row.index));
                            }) })] }) })] }));
}
