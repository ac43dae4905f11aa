import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The log list: infinite scrolling in both directions, with rows that expand to show their fields. */
import { useSignal } from '@preact/signals';
import { Component } from 'preact';
import { useEffect, useLayoutEffect, useMemo, useRef } from 'preact/hooks';
import { contextQuery, showContext } from './context';
import { Details } from './details';
import { revealMatch } from './excerpt';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { condenseHeader, entryLevel, fieldValue, parseEntry, sourceLabel, visiblePairs } from './line';
import { highlightPattern } from './logql';
import { LogText } from './logtext';
import { parseQuantity } from './numbers';
import { replacedEntries, useRecords } from './records';
import { Failure } from './report';
import { planShortening, shorten } from './shorten';
import { isMobile, navigate, nextPaint, query, raw, relative, showToast, toggleColumn, utc, view, wrap, } from './state';
import { plainText } from './terminal';
import { isPlainName } from './terms';
import { dateTimeParts, formatAgo, needsDate, resolveRange } from './time';
import { NO_CONTEXT } from './view';
/** The next page is loaded when the remaining scroll distance falls below this. */
const PREFETCH_DISTANCE_PX = 1200;
/** How long tailed entries are held back after the pointer moves, so that rows do not shift under it. */
const POINTER_PAUSE_MS = 2500;
/** In characters. */
const MAX_COLUMN_WIDTH = 36;
/** The width of a character in the widest monospace fonts. */
const CHARACTER_EM = 0.62;
/** A search term that is a trace ID or a UUID, possibly with the name of its field. */
const ID_TERM = /^([\w.-]+=)?([a-z]{2,8}-)?([\da-f]{16,}|[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12})$/i;
const keys = new WeakMap();
let lastKey = 0;
/** Returns a stable render key for an entry. */
function entryKey(shown) {
    const entry = replacedEntries.get(shown) ?? shown;
    let key = keys.get(entry);
    if (!key)
        keys.set(entry, (key = ++lastKey));
    return key;
}
function planColumn(entries, name, isSource) {
    const values = entries.map((entry) => plainText(fieldValue(entry, name)));
    const numbers = values.filter((value) => parseQuantity(value) !== undefined);
    const isNumeric = !isSource && isPlainName(name) && 2 * numbers.length > values.filter(Boolean).length;
    return {
        name,
        isSource,
        isNumeric,
        ...planShortening(values, view.value.context ? MAX_COLUMN_WIDTH / 2 : MAX_COLUMN_WIDTH),
    };
}
export function Rows({ feed, order = 'newest', target: at = '', isContext = false, onJumpToNewest }) {
    const { entries: stored, hasNewest, hasOldest, loading, unseen, dropped } = feed.state.value;
    const { entries, error } = useRecords(stored, isContext || order === 'given' || raw.value ? '' : query.value);
    const scroller = useRef(null);
    const expanded = useSignal(new Set());
    /** The key of the entry that the keyboard acts on, or 0. */
    const current = useSignal(0);
    const anchor = useRef(undefined);
    const isReversed = order === 'oldest';
    const { columns, range, contextAt } = view.value;
    const layout = useMemo(() => {
        if (isContext)
            return [];
        const source = sourceLabel(entries);
        const names = !source || columns.includes(source) ? columns : [source, ...columns];
        return names.map((name) => planColumn(entries, name, !columns.includes(name)));
    }, [entries, columns, !contextAt]);
    const showDate = !relative.value && !isContext && needsDate(resolveRange(range), utc.value);
    const marked = view.value.marks === 'off' ? '' : query.value;
    const highlight = useMemo(() => (marked ? highlightPattern(marked) : undefined), [marked]);
    const revealed = useMemo(() => (marked ? highlightPattern(marked, ID_TERM) : undefined), [marked]);
    const width = useSignal(Infinity);
    useLayoutEffect(() => {
        const measure = () => {
            const text = scroller.current?.querySelector('.text');
            if (!highlight || !text)
                return;
            const { whiteSpace, webkitLineClamp, fontSize } = getComputedStyle(text);
            // A phone shows a few rows of each line, which break between words.
            const rows = whiteSpace === 'pre' ? 1 : (Number(webkitLineClamp) || Infinity) * 0.6;
            width.value = Math.floor((rows * text.clientWidth) / (CHARACTER_EM * parseFloat(fontSize)));
        };
        const observer = new ResizeObserver(measure);
        observer.observe(scroller.current);
        return () => observer.disconnect();
    }, [highlight, wrap.value, JSON.stringify(layout)]);
    const tick = useSignal(0);
    useEffect(() => {
        const timer = setInterval(() => relative.value && tick.value++, 10_000);
        return () => clearInterval(timer);
    }, []);
    const options = useMemo(() => ({
        columns: layout,
        showDate,
        highlight,
        revealed,
        width: width.value,
        utc: utc.value,
        raw: raw.value,
        tick: relative.value ? tick.value : undefined,
    }), 
    // New options re-render every row, so compare the layout by value.
    [JSON.stringify(layout), showDate, highlight, width.value, utc.value, raw.value, relative.value, tick.value]);
    const ordered = isReversed ? [...entries].reverse() : entries;
    // Scroll anchoring: keep the visible rows in place when rows are added or evicted above them.
    const container = scroller.current;
    if (container && (container.scrollTop > 4 || isReversed || expanded.value.size)) {
        const top = container.getBoundingClientRect().top;
        const row = [...container.querySelectorAll('.row')].find((row) => row.getBoundingClientRect().bottom > top);
        anchor.current = row && { row, top: row.getBoundingClientRect().top };
    }
    else
        anchor.current = undefined;
    useLayoutEffect(() => {
        const saved = anchor.current;
        if (isReversed && feed.atNewest)
            scroller.current.scrollTop = scroller.current.scrollHeight;
        else if (saved?.row.isConnected)
            scroller.current.scrollTop += saved.row.getBoundingClientRect().top - saved.top;
    }, [entries, options]);
    const prefetch = () => {
        const container = scroller.current;
        if (!container)
            return;
        const above = container.scrollTop;
        const below = container.scrollHeight - container.clientHeight - container.scrollTop;
        feed.atNewest = (isReversed ? below : above) < 40;
        if (above < PREFETCH_DISTANCE_PX)
            void (isReversed ? feed.loadOlder() : feed.loadNewer());
        if (below < PREFETCH_DISTANCE_PX)
            void (isReversed ? feed.loadNewer() : feed.loadOlder());
    };
    useEffect(() => void nextPaint().then(prefetch), [feed, entries.length, stored.length, loading]);
    // Scroll to the linked entry if there is one, and otherwise to the newest entry.
    useLayoutEffect(() => {
        const container = scroller.current;
        if (!container)
            return;
        const index = at ? ordered.findIndex((entry) => entry.ts === at) : -1;
        const row = container.querySelectorAll('.row')[index];
        if (row) {
            current.value = entryKey(ordered[index]);
            feed.atNewest = false;
            if (isContext)
                focusRow(row);
            container.scrollTop +=
                row.getBoundingClientRect().top - container.getBoundingClientRect().top - container.clientHeight / 3;
        }
        else
            container.scrollTop = isReversed ? container.scrollHeight : 0;
    }, [feed, isReversed, wrap.value, loading === 'first', at]);
    const toggle = (entry) => {
        const next = new Set(expanded.value);
        if (!next.delete(entryKey(entry)))
            next.add(entryKey(entry));
        expanded.value = next;
    };
    const findCurrent = () => ordered.findIndex((entry) => entryKey(entry) === current.value);
    const currentIndex = findCurrent();
    const isContextOpener = (entry) => !isContext && entry.ts === contextAt && contextQuery(entry) === view.value.context;
    useLayoutEffect(() => {
        const onKeyDown = (event) => {
            const focused = event.target;
            const list = focused.closest?.('.scroller');
            if (!isShortcut(event) || (list ? list !== scroller.current : isContext))
                return;
            const step = { j: 1, k: -1, ...(list && { ArrowDown: 1, ArrowUp: -1 }) }[event.key];
            // Keys can come faster than renders.
            const index = findCurrent();
            const entry = ordered[index];
            const rows = scroller.current.querySelectorAll('.row');
            if (step) {
                const row = rows[Math.max(0, Math.min(ordered.length - 1, index + step))];
                focusRow(row);
                row.querySelector('.row-summary').scrollIntoView({ block: 'nearest' });
            }
            else if (event.key === 'Escape' && entry && expanded.value.has(current.value) && !isContextOpener(entry)) {
                toggle(entry);
                focusRow(rows[index]);
            }
            else if (event.key === 'Escape' && view.value.context)
                closeContext();
            else if (event.key === 'Enter' && entry && !focused.closest?.('button, a'))
                toggle(entry);
            else if (event.key === 'c' && entry)
                void showContext(entry);
            else if (event.key === 'g' && onJumpToNewest)
                onJumpToNewest();
            else
                return;
            event.preventDefault();
        };
        addEventListener('keydown', onKeyDown);
        return () => removeEventListener('keydown', onKeyDown);
    });
    const widths = [
        showDate ? 23 : 12,
        ...layout.map(({ name, width, isSource }) => Math.max(width, name.length + (isSource ? 0 : 6))),
    ];
    const endMarker = order !== 'given' && (_jsx(EndMarker, { done: hasOldest, loading: loading === 'older', text: "No older logs in this time range" }));
    return (_jsxs("div", { class: "lines", style: { '--columns': widths.map((width) => `minmax(0, ${width + 0.5}ch)`).join(' ') }, children: [!isContext && _jsx(ColumnHeaders, { columns: layout }), onJumpToNewest && (unseen > 0 || (!hasNewest && !at && entries.length > 0)) && (_jsx("button", { class: `newest${isReversed ? ' below' : ''}`, onClick: onJumpToNewest, children: unseen ? `${formatCount(unseen)} new lines` : 'Jump to newest' })), _jsx(Failure, { name: "Which lines belong to one stack trace", error: error }), dropped > 0 && (_jsxs("p", { class: "note", children: [formatCount(dropped), " lines arrived too fast for live tail. They are stored; run the query again to see them."] })), _jsxs("div", { class: `scroller${wrap.value || isContext ? ' wrap' : ''}`, ref: scroller, onScroll: prefetch, onCopy: (event) => copyRows(event, ordered), onPointerMove: () => (feed.pausedUntil = Date.now() + POINTER_PAUSE_MS), onPointerLeave: () => (feed.pausedUntil = 0), tabIndex: -1, role: "list", "aria-label": isContext ? 'Surrounding lines' : 'Lines', children: [isReversed && endMarker, ordered.map((entry, i) => {
                        const key = entryKey(entry);
                        return (_jsx(Row, { entry: entry, options: options, isOpen: expanded.value.has(key), isCurrent: currentIndex === i, isTabStop: Math.max(0, currentIndex) === i, isTarget: at === entry.ts || isContextOpener(entry), current: current, toggle: toggle }, key));
                    }), !isReversed && endMarker] })] }));
}
const focusRow = (row) => row.querySelector('.time').focus({ preventScroll: true });
/** Moves the focus to the current line of the search. */
export const focusLines = () => document.querySelector('.content .time[tabindex="0"]')?.focus();
export function closeContext() {
    navigate(NO_CONTEXT);
    focusLines();
}
/** A numeric column can rank the lines of the whole time range: the highest first, then the lowest, then by time again. */
function ColumnHeaders({ columns }) {
    const { sort, tab } = view.value;
    const header = ({ name, isSource, isNumeric }) => {
        const isSorted = sort === name || sort === `-${name}`;
        const nextSort = sort === `-${name}` ? name : sort === name ? '' : `-${name}`;
        return (_jsxs("span", { class: isSource ? 'source-header' : '', children: [(isNumeric && tab === 'lines') || isSorted ? (_jsxs("button", { title: `Sort by ${name}`, "aria-label": `Sort by ${name}`, onClick: () => navigate({ sort: nextSort }), children: [name, " ", !isSorted ? '↕' : sort === name ? '↑' : '↓'] })) : (name), !isSource && (_jsx("button", { title: "Remove the column", "aria-label": `Remove the column ${name}`, onClick: () => toggleColumn(name), children: _jsx(Icon, { name: "close" }) }))] }, name));
    };
    return (_jsxs("div", { class: `column-headers${columns.every(({ isSource }) => isSource) ? ' default' : ''}`, role: "group", "aria-label": "Columns", children: [_jsx("span", { class: "source-header", children: "time" }), columns.map(header), _jsx("span", { class: "source-header", children: "line" })] }));
}
/** If the selection spans several rows, copies their raw lines with timestamps instead of the rendered text. */
function copyRows(event, ordered) {
    const range = getSelection()?.rangeCount ? getSelection().getRangeAt(0) : undefined;
    const rows = [...event.currentTarget.querySelectorAll('.row')];
    const selected = ordered.filter((_, i) => rows[i] && range?.intersectsNode(rows[i]));
    if (selected.length < 2)
        return;
    event.preventDefault();
    event.clipboardData?.setData('text/plain', selected
        .map(({ ts, line }) => {
        const { date, time } = dateTimeParts(BigInt(ts), utc.value);
        return `${date} ${time} ${line.trimEnd()}`;
    })
        .join('\n'));
    showToast(`${selected.length} lines copied`);
}
const takesKeys = (node) => node instanceof HTMLElement &&
    (node.isContentEditable || node.matches('input:not([type=checkbox]), textarea, select, dialog, [role=dialog]'));
/** Returns false for a key that belongs to the browser, a text field or a dialog, or that is already handled. */
export const isShortcut = (event) => !(event.defaultPrevented ||
    event.metaKey ||
    event.ctrlKey ||
    event.altKey ||
    event.composedPath().some(takesKeys));
function EndMarker({ done, loading, text }) {
    return _jsx("p", { class: "end muted", children: done ? text : loading ? 'Loading…' : ' ' });
}
/** Returns the `parts` of a row as plain text that shows the match, or nothing if that is in view anyway. */
function excerptOf(parts, { revealed, width }) {
    if (!revealed)
        return undefined;
    const lines = parts
        .filter(Boolean)
        .join(' ')
        .split('\n')
        .map((line) => plainText(line));
    // A phone shows only the first rows of a record.
    if (isMobile() && lines.findIndex((line) => line.search(revealed) >= 0) > 0)
        return revealMatch(lines.join(' ↵ ').replace(/\s+/g, ' '), revealed, width);
    const shortened = lines.map((line) => revealMatch(line, revealed, width));
    return shortened.some((line, i) => line !== lines[i]) ? shortened.join('\n') : undefined;
}
class Row extends Component {
    shouldComponentUpdate(next) {
        const { entry, options, isOpen, isCurrent, isTabStop, isTarget } = this.props;
        return (next.entry !== entry ||
            next.options !== options ||
            next.isOpen !== isOpen ||
            next.isCurrent !== isCurrent ||
            next.isTabStop !== isTabStop ||
            next.isTarget !== isTarget);
    }
    render({ entry, options, isOpen, isCurrent, isTabStop, isTarget, current, toggle }) {
        const parsed = parseEntry(entry);
        const { date, time } = dateTimeParts(BigInt(entry.ts), options.utc);
        const severity = entryLevel(entry);
        const pairs = options.raw
            ? []
            : visiblePairs(parsed).filter(({ name }) => !options.columns.some((column) => !column.isSource && column.name === name));
        const { exception_stacktrace, exception_type, exception_message } = entry.fields;
        const exception = !options.raw && (exception_stacktrace ?? [exception_type, exception_message].filter(Boolean).join(': '));
        const condensed = condenseHeader(parsed.message);
        const hidesMatch = options.revealed && condensed.search(options.revealed) < 0;
        const message = options.raw ? entry.line : hidesMatch ? parsed.message : condensed;
        const excerpt = excerptOf([message, ...pairs.map(({ key, value }) => `${key}=${value}`)], options);
        return (_jsxs("div", { class: `row is-${severity}${isOpen ? ' open' : ''}${isCurrent ? ' current' : ''}${isTarget ? ' target' : ''}`, role: "listitem", onFocusIn: () => (current.value = entryKey(entry)), children: [_jsxs("div", { class: "row-summary", onClick: ({ currentTarget }) => {
                        if (getSelection()?.isCollapsed === false)
                            return;
                        toggle(entry);
                        focusRow(currentTarget);
                    }, children: [_jsx("button", { class: "time", tabIndex: isTabStop ? 0 : -1, "aria-expanded": isOpen, "aria-label": `${severity}, ${date} ${time}`, title: `${date} ${time}, ${severity}`, children: options.tick !== undefined ? formatAgo(BigInt(entry.ts)) : options.showDate ? `${date} ${time}` : time }), options.columns.map((column, i) => {
                            const value = plainText(fieldValue(entry, column.name));
                            return (_jsx("span", { class: column.isSource ? 'cell source' : 'cell', title: `${column.name}: ${value}`, children: shorten(value, column) }, i));
                        }), _jsxs("span", { class: "text", children: [_jsx(LogText, { text: excerpt ?? message, highlight: options.highlight, compact: true }), !excerpt &&
                                    pairs.map(({ key, value }, i) => (_jsxs("span", { class: "pair", children: [(i > 0 || parsed.message) && ' ', _jsxs("i", { children: [plainText(key), "="] }), _jsx(LogText, { text: value || '""', highlight: options.highlight, compact: true })] }, i))), exception && _jsx(LogText, { text: `\n${exception}`, highlight: options.highlight, compact: true })] })] }), isOpen && _jsx(Details, { entry: entry })] }));
    }
}
