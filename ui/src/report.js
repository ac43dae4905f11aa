import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
import { get } from './api';
import { pageWarnings, useLoad } from './load';
import { LogText } from './logtext';
import { splitPattern } from './slots';
import { navigate, query, refreshCount, utc, view } from './state';
import { formatTimeInput, parseTime, resolveRange } from './time';
/**
 * Requests `path` for the current search, with `extraParams`. Reloads if the search or one of `inputs` changes, and in the
 * background after `refreshMs`, unless that is 0.
 */
export function useReport(path, extraParams, inputs, refreshMs = (_report, _isRefreshed) => 0) {
    const { range } = view.value;
    const { value, error, isRefreshed, isLoading } = useLoad(async (abort, isRefresh) => {
        const span = resolveRange(range);
        const params = extraParams(span, isRefresh);
        return { report: await get(path, abort, { query: query.value, ...span, ...params }), span, params };
    }, [query.value, range, inputs], { refreshMs: ({ report }, isRefreshed) => refreshMs(report, isRefreshed) });
    return { span: resolveRange(range), params: {}, ...(!isLoading && value), error, isRefreshed };
}
/** Opens the Lines tab. The range is absolute, so that it has the counted lines and no newer ones. */
export const showLines = (query, from, to) => navigate({ query, range: { from: String(from), to: String(to) }, tab: 'lines' });
/** Says that a part of the page failed to load, and why. Shows nothing without an `error`. */
export function Failure({ name, error, isStale, retry = () => refreshCount.value++ }) {
    if (!error)
        return null;
    const state = isStale ? 'not up to date' : 'unknown';
    return (_jsxs("p", { class: "failure", role: "alert", children: [_jsx("b", { children: toSentence(name ? `${name}: ${state}` : state) }), " ", toSentence(error), ' ', _jsx("button", { type: "button", class: "link", onClick: retry, children: "Try again" })] }));
}
/** Stands in for a part that has not loaded. */
export const Pending = (props) => props.error ? _jsx(Failure, { ...props }) : _jsx("p", { class: "empty muted", children: "Loading\u2026" });
export const toSentence = (text) => text[0].toUpperCase() + text.slice(1).replace(/\.?$/, '.');
export const Warnings = ({ warnings }) => (_jsx(_Fragment, { children: warnings
        .filter((text) => !pageWarnings.value.includes(text))
        .map((text) => (_jsx("p", { class: "note", children: toSentence(text) }, text))) }));
/** An empty result, whose `warnings` say why there may be something all the same. */
export const Nothing = ({ text, warnings }) => (_jsxs(_Fragment, { children: [_jsx(Warnings, { warnings: warnings }), _jsx("p", { class: "empty", children: text })] }));
export const OrderChoice = ({ names, order }) => (_jsx("div", { class: "choices", role: "group", "aria-label": "Order", children: names.map((name) => (_jsx("button", { "aria-pressed": order.value === name, onClick: () => (order.value = name), children: name }, name))) }));
export function formatShare(part, total) {
    const percent = total ? (100 * part) / total : 0;
    return part && percent < 0.1 ? '<0.1%' : `${percent.toFixed(part && percent < 10 ? 1 : 0)}%`;
}
/** A pattern with its placeholders set off. Warnings and errors are also marked in words, not only by color. */
export function PatternText({ pattern, level, onSlot, }) {
    return (_jsxs(_Fragment, { children: [['critical', 'error', 'warn'].includes(level) && _jsx("b", { class: "level", children: level }), splitPattern(pattern).map(({ text, slot }) => {
                if (slot === undefined)
                    return text;
                if (!onSlot)
                    return _jsx("i", { children: text });
                const onClick = (event) => {
                    event.stopPropagation();
                    onSlot(slot);
                };
                return (_jsx("button", { class: "slot", title: "Count its values", onClick: onClick, children: text }));
            }), !pattern.trim() && _jsx("i", { children: "empty line" })] }));
}
export const Examples = ({ examples }) => (_jsx("div", { class: "examples", children: examples.map(({ timestamp, line }) => (_jsxs("div", { children: [_jsx("span", { class: "time", children: formatTimeInput(parseTime(timestamp, 0n) ?? 0n, utc.value) }), ' ', _jsx(LogText, { text: line, compact: true })] }))) }));
