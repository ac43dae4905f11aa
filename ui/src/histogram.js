import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Log volume histogram, grouped by level or by a field. Clicking or dragging zooms in and offers a comparison; the legend filters. */
import { useSignal } from '@preact/signals';
import { useRef } from 'preact/hooks';
import { queryInstant, queryRange, toLabels } from './api';
import { useLoad } from './load';
import { LEVELS, countBy, parseLevel } from './logql';
import { Failure } from './report';
import { planShortening, shorten } from './shorten';
import { following, navigate, query, search, utc, view } from './state';
import { plainText } from './terminal';
import { narrow, toggleLevels } from './terms';
import { SECOND, asWindow, axisTicks, formatDuration, formatTick, formatTimeInput, isLive, niceStep, resolveRange, } from './time';
/** Long ranges are split into up to 8 queries, newest first, so that recent bars appear early. */
const SPLIT_INTERVAL_SECONDS = 6 * 3600;
const REFRESH_INTERVAL_MS = 10_000;
/** Number of field values that get their own color. The rest are merged into `OTHERS`. */
const MAX_GROUPS = 8;
/** No value can be equal to this, because values are valid Unicode. */
const OTHERS = '\ud800';
/** Group of the lines that do not have the field. */
const NONE = '';
/** In characters. */
const MAX_GROUP_WIDTH = 48;
/**
 * Formats an integer with spaces as thousands separators. Avoids `toLocaleString`, whose first call takes longer
 * than rendering a page of lines.
 */
export const formatCount = (count) => String(count).replace(/\B(?=(\d{3})+$)/g, ' ');
function emptyBars(span, step) {
    const first = Math.floor(Number(span.start / SECOND) / step) * step;
    const count = Math.max(1, Math.ceil((Number((span.end + SECOND - 2n) / SECOND) - first) / step));
    // The sample at time t counts the interval (t - step, t].
    const boundary = (index) => BigInt(first + index * step) * SECOND + 1n;
    return Array.from({ length: count }, (_, i) => ({
        start: first + i * step,
        span: { start: i ? boundary(i) : span.start, end: i < count - 1 ? boundary(i + 1) : span.end },
        counts: toLabels(),
    }));
}
/** Fills consecutive `bars`. Those that are shorter or longer than `step` seconds take a query each. */
async function countBars(bars, step, logQuery, by, abort) {
    const [field, parser] = by.split('.');
    const countQuery = (window) => countBy(logQuery, field || 'detected_level', parser, window);
    const isWhole = ({ start, span }) => span.start === BigInt(start) * SECOND + 1n && span.end === BigInt(start + step) * SECOND + 1n;
    const countPart = async (bar) => {
        const { time, window } = asWindow(bar.span);
        const { query, label } = countQuery(window);
        for (const [labels, count] of await queryInstant(query, time, abort))
            bar.counts[labels[label] ?? NONE] = count;
    };
    const countWhole = async (whole) => {
        if (!whole.length)
            return;
        const { query, label } = countQuery(`${step}s`);
        const series = await queryRange(query, whole[0].span.end - 1n, whole.at(-1).span.end - 1n, step, abort);
        for (const { metric, values } of series) {
            for (const [time, count] of values) {
                const bar = whole[(time - step - whole[0].start) / step];
                if (bar)
                    bar.counts[metric[label] ?? NONE] = count;
            }
        }
    };
    await Promise.all([countWhole(bars.filter(isWhole)), ...bars.filter((bar) => !isWhole(bar)).map(countPart)]);
}
/** Adds up the counts of the values that belong to the same group. */
const regroup = (bars, groupFor) => bars.map(({ counts, ...bar }) => {
    const merged = toLabels();
    for (const [value, count] of Object.entries(counts))
        merged[groupFor(value)] = (merged[groupFor(value)] ?? 0) + count;
    return { ...bar, counts: merged };
});
/** Selects the groups to display and their color classes, and merges all other groups into `OTHERS`. */
function limitGroups(bars, field) {
    if (!field)
        return {
            bars: regroup(bars, parseLevel),
            groups: [...LEVELS],
            colorClass: (group) => `level-${group}`,
        };
    const totals = new Map();
    for (const { counts } of bars)
        for (const [group, count] of Object.entries(counts))
            totals.set(group, (totals.get(group) ?? 0) + count);
    const ranked = [...totals]
        .sort((a, b) => Number(a[0] === NONE) - Number(b[0] === NONE) || b[1] - a[1])
        .map(([group]) => group);
    const groups = ranked.slice(0, MAX_GROUPS);
    const colorClass = (group) => group === OTHERS || group === NONE ? 'level-unknown' : `series-${groups.indexOf(group)}`;
    if (ranked.length <= MAX_GROUPS)
        return { bars, groups, colorClass };
    const merged = regroup(bars, (value) => (groups.includes(value) ? value : OTHERS));
    return { bars: merged, groups: [...groups, OTHERS], colorClass };
}
/** `children` are appended to the legend. */
export function Histogram({ children }) {
    /** What has been counted before the first result, or before an error. */
    const partial = useSignal({ step: 60, bars: [] });
    const hoverIndex = useSignal(-1);
    const drag = useSignal(undefined);
    const plot = useRef(null);
    const text = query.value;
    const { range, by } = view.value;
    const [field, parser] = by.split('.');
    const { value, error, isStale, isLoading } = useLoad(async (abort, isRefresh) => {
        const span = resolveRange(range);
        const width = plot.current?.clientWidth ?? 800;
        const step = niceStep(span, Math.max(20, Math.min(120, width / 9)));
        const bars = emptyBars(span, step);
        const splitCount = Math.max(1, Math.min(8, Math.ceil((bars.length * step) / SPLIT_INTERVAL_SECONDS)));
        const barsPerSplit = Math.ceil(bars.length / splitCount);
        for (let end = bars.length; end > 0; end -= barsPerSplit) {
            abort.throwIfAborted();
            if (!isRefresh)
                partial.value = { step, bars: [...bars] };
            await countBars(bars.slice(Math.max(0, end - barsPerSplit), end), step, text, by, abort);
        }
        return { step, bars };
    }, [text, by, range], { refreshMs: isLive(range) && following.value ? REFRESH_INTERVAL_MS : 0 });
    const complete = isLoading ? undefined : value;
    const { step, bars: allBars } = complete ?? partial.value;
    const { bars, groups, colorClass } = limitGroups(allBars, field);
    const sum = (bar) => Object.values(bar.counts).reduce((acc, count) => acc + count, 0);
    const maxCount = scaleMaximum(Math.max(...bars.map(sum)));
    const totals = groups.map((group) => [group, bars.reduce((acc, bar) => acc + (bar.counts[group] ?? 0), 0)]);
    const total = totals.reduce((acc, [, count]) => acc + count, 0);
    let totalText = `${complete ? '' : 'At least '}${formatCount(total)} line${total === 1 ? '' : 's'}`;
    if (!complete && !total)
        totalText = error ? 'Count unknown' : 'Counting…';
    const shortening = planShortening(groups.map(plainText), MAX_GROUP_WIDTH);
    const groupName = (group) => group === OTHERS ? 'others' : group === NONE ? `no ${field}` : shorten(plainText(group), shortening);
    const barAt = (event) => {
        const rect = plot.current.getBoundingClientRect();
        return Math.max(0, Math.min(bars.length - 1, Math.floor(((event.clientX - rect.left) / rect.width) * bars.length)));
    };
    const zoomTo = (first, last) => {
        const from = bars[first].span.start;
        const to = bars[last].span.end;
        // The time that was visible becomes the baseline, so that "What changed?" compares the selection with the rest.
        const { start, end } = resolveRange(range);
        const hasRest = !view.value.baseline && (first > 0 || last < bars.length - 1);
        navigate({
            range: { from: String(from), to: String(to) },
            ...(hasRest && { baselineFrom: String(start), baselineTo: String(end) }),
        });
    };
    const filterByGroup = (group) => {
        const values = new Set(allBars.flatMap(({ counts }) => Object.keys(counts)));
        navigate({
            query: field
                ? narrow(search.value, { name: field, value: group, isLabel: false, parser })
                : toggleLevels(search.value, [...values].filter((value) => parseLevel(value) === group)),
        });
    };
    const selected = drag.value && [Math.min(...drag.value), Math.max(...drag.value)];
    /** The arrow keys move from bar to bar, with Shift they select, and Enter zooms in. */
    const onKeyDown = (event) => {
        const index = hoverIndex.value;
        const move = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
        if (move) {
            hoverIndex.value = index < 0 ? bars.length - 1 : Math.max(0, Math.min(bars.length - 1, index + move));
            drag.value = event.shiftKey && index >= 0 ? [drag.value?.[0] ?? index, hoverIndex.value] : undefined;
        }
        else if (event.key === 'Enter' && index >= 0) {
            zoomTo(...(selected ?? [index, index]));
            leave();
        }
        else
            return;
        event.preventDefault();
    };
    const leave = () => {
        hoverIndex.value = -1;
        drag.value = undefined;
    };
    const hovered = bars[hoverIndex.value];
    const percent = (barCount) => `${(barCount / bars.length) * 100}%`;
    return (_jsxs("section", { class: "histogram", "aria-label": "Log volume", children: [total > 0 && _jsx(Scale, { maximum: maxCount }), _jsxs("div", { class: `plot${isLoading ? ' loading' : ''}`, ref: plot, role: "img", tabIndex: 0, onKeyDown: onKeyDown, onBlur: leave, "aria-label": `${totalText}, ${totals
                    .filter(([, count]) => count)
                    .map(([group, count]) => `${count} ${groupName(group)}`)
                    .join(', ')}`, onPointerDown: (event) => {
                    if (event.button || !bars.length)
                        return;
                    plot.current.setPointerCapture(event.pointerId);
                    drag.value = [barAt(event), barAt(event)];
                }, onPointerMove: (event) => {
                    hoverIndex.value = barAt(event);
                    if (drag.value)
                        drag.value = [drag.value[0], barAt(event)];
                }, onPointerUp: () => {
                    const selection = selected;
                    drag.value = undefined;
                    if (selection)
                        zoomTo(selection[0], selection[1]);
                }, onPointerCancel: () => (drag.value = undefined), onPointerLeave: () => (hoverIndex.value = -1), children: [bars.map((bar) => (_jsx("div", { class: "bar", children: groups.map((group) => bar.counts[group] ? (_jsx("i", { class: colorClass(group), style: { height: `${(bar.counts[group] / maxCount) * 100}%` } }, group)) : null) }, bar.start))), selected && (_jsx("div", { class: "selected", style: { left: percent(selected[0]), width: percent(selected[1] - selected[0] + 1) } })), hovered && !selected && (_jsxs("div", { class: `tooltip${hoverIndex.value > bars.length / 2 ? ' left' : ''}`, style: { left: percent(hoverIndex.value + 0.5) }, children: [_jsx("b", { children: formatTimeInput(BigInt(hovered.start) * SECOND, utc.value) }), groups.map((group) => hovered.counts[group] ? (_jsxs("span", { children: [_jsx("i", { class: `dot ${colorClass(group)}` }), groupName(group), " ", formatCount(hovered.counts[group])] }, group)) : null), !sum(hovered) && _jsx("span", { children: complete ? 'no lines' : 'unknown' })] }))] }), _jsx(Axis, { bars: bars, step: step }), _jsxs("div", { class: "legend", children: [_jsx("span", { class: "total", children: totalText }), total > 0 && _jsxs("span", { class: "muted", children: [formatDuration(step), " per bar"] }), totals
                        .filter(([, count]) => count)
                        .map(([group, count]) => (_jsxs("button", { onClick: () => filterByGroup(group), disabled: group === OTHERS, title: group === OTHERS ? undefined : `Show only ${groupName(group)}`, children: [_jsx("i", { class: `dot ${colorClass(group)}` }), groupName(group), " ", _jsx("b", { children: formatCount(count) }), !field && group === 'error' && (count === 1 ? ' line' : ' lines')] }, group))), field && (_jsx("button", { class: "plain", onClick: () => navigate({ by: '' }), children: "Group by level" })), view.value.tab !== 'compare' && total > 0 && (_jsx("button", { class: view.value.baselineFrom ? 'what-changed' : 'link', title: `Compare this time range with the time ${view.value.baselineFrom ? 'around' : 'before'} it`, onClick: () => navigate({ tab: 'compare' }), children: "What changed?" })), children] }), !error?.includes('parse error') && _jsx(Failure, { name: "Histogram", error: error, isStale: isStale })] }));
}
/** Rounds up to a number whose half is also round, for the top of the scale. */
function scaleMaximum(count) {
    const unit = 10 ** Math.floor(Math.log10(Math.max(1, count)));
    const tops = [10, 12, 14, 16, 20, 24, 30, 36, 40, 50, 60, 70, 80, 100].map((tenths) => (tenths * unit) / 10);
    return tops.find((top) => top >= count && top % 2 === 0);
}
/** The vertical axis, in lines per bar. */
function Scale({ maximum }) {
    const format = (count) => (count >= 1e6 ? `${count / 1e6}M` : count >= 1e4 ? `${count / 1e3}k` : count);
    return (_jsx("div", { class: "scale", "aria-hidden": "true", children: [maximum, maximum / 2, 0].map((count) => (_jsx("span", { children: format(count) }, count))) }));
}
/** Time axis with labels at round times. */
function Axis({ bars, step }) {
    if (!bars.length)
        return _jsx("div", { class: "axis" });
    const start = bars[0].start;
    const seconds = bars.length * step;
    return (_jsx("div", { class: "axis", "aria-hidden": "true", children: axisTicks(start, start + seconds * (innerWidth < 600 ? 0.91 : 0.97), innerWidth < 600 ? 4 : 8, utc.value).map((time) => (_jsx("span", { style: { left: `${((time - start) / seconds) * 100}%` }, children: formatTick(time, seconds, utc.value) }, time))) }));
}
