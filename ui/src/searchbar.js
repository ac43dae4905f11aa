import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The search field with its history, and how its text was read. */
import { computed, effect, useSignal } from '@preact/signals';
import { useEffect, useLayoutEffect, useRef } from 'preact/hooks';
import { fieldValues, labelNames, labelValues, offline } from './api';
import { currentFields, useFields } from './fieldlist';
import { clearHistory, searchHistory } from './history';
import { Icon } from './icons';
import { ViewLink } from './link';
import { extractSelector, matchAllSelector, parseQuery, removeFilter } from './logql';
import { Menu } from './menus';
import { Warnings } from './report';
import { RunOfSearch } from './runlink';
import { SearchField } from './search';
import { copyToClipboard, isMetric, navigate, query, showToast, translation, view } from './state';
import { plainText } from './terminal';
import { joinTerms, keepChoices, mergeWords } from './terms';
import { resolveRange } from './time';
function reportNoCompletions(error) {
    showToast(`Completions: unknown, ${error.message}`);
    return [];
}
/** The search that was entered last, until the view has it. By then, the user may have typed on. */
let entered;
/** The search field is a singleton that outlives the component that mounts it. */
export const searchField = new SearchField({
    labels() {
        const { start, end } = resolveRange(view.value.range);
        return labelNames(start, end).catch(reportNoCompletions);
    },
    values(name, selector) {
        const { start, end } = resolveRange(view.value.range);
        return labelValues(name, start, end, selector).catch(reportNoCompletions);
    },
    fields: async () => (await currentFields()).fields.filter(({ isLabel }) => !isLabel).map(({ name }) => name),
    fieldValues(name) {
        const { start, end } = resolveRange(view.value.range);
        return fieldValues(name, extractSelector(query.value), start, end).catch(reportNoCompletions);
    },
}, (typed) => {
    entered = keepChoices(typed.trim(), translation.value.terms);
    if (entered !== typed.trim())
        searchField.text = entered;
    navigate({ query: entered });
});
const searchText = computed(() => view.value.query);
effect(() => {
    if (searchText.value !== entered)
        searchField.text = searchText.value;
    entered = undefined;
});
/** The search field and the server's error message for the current query. */
export function SearchBar({ error }) {
    const container = useRef(null);
    useLayoutEffect(() => container.current.append(searchField.element), []);
    useEffect(() => searchField.showError(error), [error]);
    return (_jsxs("div", { class: `search${error && !offline.value ? ' invalid' : ''}`, onClick: () => searchField.focus(), children: [_jsx(Icon, { name: "search" }), _jsx("div", { class: "editor", ref: container }), view.value.query && (_jsx("button", { class: "clear", "aria-label": "Clear search", title: "Clear", onClick: () => navigate({ query: '' }), children: _jsx(Icon, { name: "close" }) })), _jsx(HistoryMenu, { onSelect: searchField.submit }), error && !offline.value && _jsx("p", { role: "alert", children: error })] }));
}
function HistoryMenu({ onSelect }) {
    const moveFocus = (event) => {
        if (event.key !== 'ArrowDown' && event.key !== 'ArrowUp')
            return;
        const { nextElementSibling, previousElementSibling } = event.target;
        (event.key === 'ArrowDown' ? nextElementSibling : previousElementSibling)?.focus();
        event.preventDefault();
        event.stopPropagation();
    };
    return (_jsx("div", { class: "history", onClick: (event) => event.stopPropagation(), children: _jsx(Menu, { icon: "history", label: "Recent searches", title: "History", children: (close) => searchHistory.value.length ? (_jsxs("div", { class: "options", onKeyDown: moveFocus, onClick: close, children: [searchHistory.value.map((text) => (_jsx("button", { title: text, onClick: () => onSelect(text), children: _jsx("code", { children: text }) }, text))), _jsx("button", { class: "muted", onClick: clearHistory, children: "Clear history" })] })) : (_jsx("div", { class: "options muted", children: "Your searches will appear here." })) }) }));
}
/** Shows each part of the search as a removable chip, and the LogQL that it has become. */
export function Reading() {
    const { text, query, isLogQL, alternative, warnings = [], error } = translation.value;
    const terms = mergeWords(translation.value.terms);
    if (!text || error || isMetric.value)
        return null;
    const chips = isLogQL
        ? parseQuery(query).filters.map((filter) => {
            const remaining = removeFilter(query, filter);
            return (_jsxs(Chip, { text: filter.text, remaining: remaining === matchAllSelector.value ? '' : remaining, children: [filter.description && _jsx("span", { children: filter.description }), _jsx("code", { children: plainText(filter.value) })] }));
        })
        : terms.map((term) => (_jsx(Chip, { text: term.text, remaining: joinTerms(terms.filter((other) => other !== term)), children: term.meaning ? (_jsx("span", { class: "meaning", children: plainText(term.meaning) })) : (_jsx("code", { children: plainText(term.text) })) })));
    if (!chips.length)
        return null;
    return (_jsxs("section", { class: "reading", "aria-label": "Filters", children: [_jsx("ul", { class: "filters", children: chips }), !isLogQL && _jsx(TranslatedQuery, { query: query }), terms.some(({ text }) => BARE_COMPARISON.test(text)) && _jsx(UnitHint, { terms: terms }), _jsx(Warnings, { warnings: warnings }), _jsx(RunOfSearch, { text: text }), alternative && (_jsxs("p", { class: "alternative", children: ["Did you mean", ' ', _jsx(ViewLink, { change: { query: alternative }, children: _jsx("code", { children: alternative }) }), "?"] }))] }));
}
const BARE_COMPARISON = /^-?([\w.]+) ?:?[<>]=? ?[\d.]+$/;
/** Warns that `latency>30` also holds for `122µs`. */
function UnitHint({ terms }) {
    const fields = useFields()?.fields ?? [];
    for (const { text } of terms) {
        const name = text.match(BARE_COMPARISON)?.[1].replaceAll('.', '_');
        const unit = fields.find((field) => field.name === name)?.unit;
        if (unit && unit !== 'number')
            return (_jsxs("p", { class: "alternative", role: "status", children: ["The values of ", name, " have units, which a plain number ignores. Add one, as in", ' ', _jsx("code", { children: text + (unit === 'duration' ? 'ms' : 'KB') }), "."] }));
    }
    return null;
}
/** `remaining` is the search without the chip. */
function Chip({ text, remaining, children }) {
    return (_jsxs("li", { children: [children, _jsx("button", { "aria-label": `Remove ${text}`, title: "Remove", onClick: () => navigate({ query: remaining }), children: _jsx(Icon, { name: "close" }) })] }));
}
function TranslatedQuery({ query }) {
    const isOpen = useSignal(false);
    const edit = () => {
        navigate({ query });
        searchField.focus();
    };
    return (_jsxs(_Fragment, { children: [_jsxs("button", { class: "plan-toggle", "aria-expanded": isOpen.value, onClick: () => (isOpen.value = !isOpen.value), children: ["LogQL", _jsx(Icon, { name: "down" })] }), isOpen.value && (_jsxs("section", { class: "translation", "aria-label": "LogQL", children: [_jsx("code", { children: query }), _jsx("button", { "aria-label": "Copy LogQL", title: "Copy LogQL", onClick: () => copyToClipboard(query, 'Query'), children: _jsx(Icon, { name: "copy" }) }), _jsx("button", { onClick: edit, children: "Edit as LogQL" })] }))] }));
}
