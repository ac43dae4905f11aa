import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The values of one label or field in the sidebar, with their line counts. */
import { useSignal } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { queryInstant } from './api';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { useLoad } from './load';
import { appendStage, countBy, escapeRegExp, exposeField, matchAllSelector, quote } from './logql';
import { Failure } from './report';
import { planShortening, shorten } from './shorten';
import { navigate, search, view } from './state';
import { plainText } from './terminal';
import { chosenValues, narrow, withValues } from './terms';
import { asWindow, resolveRange } from './time';
import { translate } from './translation';
const FIRST_VALUES = 10;
const MORE_VALUES = 100;
/** In characters. A value wraps over up to three lines. */
const MAX_VALUE_WIDTH = 52;
const TYPING_PAUSE_MS = 250;
const isSameValue = (a, b) => a.toLowerCase() === b.toLowerCase();
/** Returns the `limit` most frequent values that contain `part`. */
async function countValues(query, { name, parser }, part, limit, span, abort) {
    const exposed = exposeField(query, name, parser);
    const filtered = part
        ? appendStage(exposed.query, `| ${exposed.label}=~${quote(`(?i).*${escapeRegExp(part)}.*`)}`)
        : query;
    const { time, window } = asWindow(span);
    const counts = countBy(filtered, name, parser, window);
    // One of the groups may be that of the lines without the field.
    const samples = await queryInstant(`topk(${limit + 1}, ${counts.query})`, time, abort);
    const values = samples.map(([labels, lines]) => ({ value: labels[counts.label], lines }));
    return values.filter(({ value }) => value).slice(0, limit);
}
export function Values({ field }) {
    const { name, parser } = field;
    const subject = { name, parser, isLabel: field.isLabel && !field.isAlsoField };
    const current = field.isRenamed ? { query: search.value.query } : search.value;
    const chosen = chosenValues(current, subject);
    const { range } = view.value;
    // A second tick may come before the search of the first is translated.
    const ticked = useRef(chosen);
    useEffect(() => void (ticked.current = chosen), [search.value]);
    const toggle = (value) => {
        const others = ticked.current.filter((other) => !isSameValue(other, value));
        ticked.current = others.length < ticked.current.length ? others : [...others, value];
        navigate({ query: withValues(current, subject, ticked.current) ?? view.value.query });
    };
    const limit = useSignal(FIRST_VALUES);
    const typed = useSignal('');
    const part = useSignal('');
    useEffect(() => {
        const timer = setTimeout(() => (part.value = typed.value), TYPING_PAUSE_MS);
        return () => clearTimeout(timer);
    }, [typed.value]);
    // The counts ignore the choice among these values, so that the others can still be added to it.
    const unrestricted = withValues(current, subject, []);
    const { value: counts, error } = useLoad(async (abort) => {
        const span = resolveRange(range);
        let query = current.query;
        if (chosen.length)
            query = unrestricted ? (await translate(unrestricted, span)).query : matchAllSelector.value;
        return countValues(query, field, part.value, limit.value + 1, span, abort);
    }, [unrestricted ?? current.query, matchAllSelector.value, range, part.value, limit.value]);
    if (error)
        return _jsx(Failure, { error: error });
    if (!counts)
        return _jsx("p", { class: "muted", children: "Counting\u2026" });
    const shown = counts.slice(0, limit.value);
    const unlisted = part.value
        ? []
        : chosen.filter((value) => !shown.some((count) => isSameValue(count.value, value)));
    const hasMore = counts.length > shown.length;
    const shortening = planShortening(shown.map(({ value }) => plainText(value)), MAX_VALUE_WIDTH);
    const total = shown.reduce((sum, { lines }) => sum + lines, 0);
    const row = ({ value, lines }) => {
        const label = plainText(value);
        return (_jsxs("li", { children: [current.terms && (_jsx("input", { type: "checkbox", "aria-label": `Include ${label}`, checked: chosen.some((other) => isSameValue(other, value)), disabled: withValues(current, subject, [value]) === undefined, onChange: () => toggle(value) })), _jsxs("button", { class: "value", title: `Filter by ${name} = ${label}`, onClick: () => navigate({ query: narrow(current, { ...subject, value }) }), children: [_jsx("span", { class: "value-bar", style: { width: `${(lines / (total || 1)) * 100}%` } }), _jsx("span", { class: "value-text", children: shorten(label, shortening) }), _jsx("small", { children: lines > 0 && formatCount(lines) })] }), _jsx("button", { class: "overlay tool", title: `Exclude ${name} = ${label}`, "aria-label": `Exclude ${label}`, onClick: () => navigate({ query: narrow(current, { ...subject, value, exclude: true }) }), children: _jsx(Icon, { name: "exclude" }) })] }, value));
    };
    return (_jsxs(_Fragment, { children: [(hasMore || shown.length > FIRST_VALUES || typed.value || part.value) && (_jsx("input", { type: "search", placeholder: "Find a value", "aria-label": `Find a value of ${name}`, value: typed.value, onInput: (event) => (typed.value = event.currentTarget.value) })), _jsx("ul", { children: [...shown, ...unlisted.map((value) => ({ value, lines: 0 }))].map(row) }), !shown.length && _jsx("p", { class: "muted", children: "No values in the lines of this search" }), hasMore && (_jsx("button", { class: "link", onClick: () => (limit.value += MORE_VALUES), children: "More values" }))] }));
}
