import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The menu of saved searches: named views that the users of a tenant share. */
import { useSignal } from '@preact/signals';
import { DEADLINE_MS, may, precondition, request } from './api';
import { Icon } from './icons';
import { ViewLink } from './link';
import { useAction, useLoad } from './load';
import { Menu } from './menus';
import { Failure } from './report';
import { following, showToast, view } from './state';
import { isLive } from './time';
import { parseView, viewParameters } from './view';
const PATH = 'api/v1/searches';
export const SavedMenu = () => (_jsx(Menu, { icon: "bookmark", label: "Saved", title: "Saved searches", class: "saved-menu", children: (close) => _jsx(SavedSearches, { close: close }) }));
function SavedSearches({ close }) {
    const text = useSignal('');
    const changes = useSignal(0);
    const list = useLoad(async (signal) => (await (await request(PATH, {}, { signal })).json()).searches, [changes.value], { deadlineMs: DEADLINE_MS });
    const { run, error } = useAction();
    const name = text.value.trim();
    const searches = list.value ?? [];
    const existing = searches.find((search) => search.name === name);
    const matching = searches.filter((search) => `${search.name} ${search.query}`.toLowerCase().includes(name.toLowerCase()));
    // After a conflict, the list shows what the other person has saved.
    const change = (request) => run(() => request().finally(() => changes.value++));
    const save = (event) => {
        event.preventDefault();
        if (!name || !may('rules'))
            return;
        const body = JSON.stringify({ view: String(new URLSearchParams(viewParameters(view.value))) });
        void change(async () => {
            await request(PATH, { name }, { method: 'PUT', body, headers: precondition(existing?.version) });
            showToast(`Saved as “${name}”`);
            close();
        });
    };
    const remove = ({ name, version }) => confirm(`Delete “${name}” for everybody?`) &&
        change(() => request(PATH, { name }, { method: 'DELETE', headers: precondition(version) }));
    const onOpen = (search) => {
        following.value = isLive(parseView(search.view).range);
        close();
    };
    return (_jsxs("div", { class: "saved", children: [_jsxs("form", { onSubmit: save, children: [_jsx("input", { "aria-label": "Name", placeholder: may('rules') ? 'Find one, or name this view' : 'Find one', maxLength: 100, required: true, value: text.value, onInput: (event) => (text.value = event.currentTarget.value) }), may('rules') && _jsx("button", { class: "primary", children: existing ? 'Replace' : 'Save' })] }), error && _jsx("p", { role: "alert", children: error }), _jsx(Failure, { name: "Saved searches", ...list }), list.value?.length === 0 && _jsx("p", { class: "muted", children: "Nothing is saved yet. Your team sees what you save." }), _jsx("ul", { children: matching.map((search) => (_jsxs("li", { children: [_jsx("span", { onClick: () => onOpen(search), children: _jsxs(ViewLink, { class: "", change: parseView(search.view), title: search.author && `Saved by ${search.author}`, children: [search.name, _jsx("code", { class: "muted", children: search.query })] }) }), may('rules') && (_jsx("button", { "aria-label": `Delete ${search.name}`, title: "Delete", onClick: () => remove(search), children: _jsx(Icon, { name: "close" }) }))] }, search.name))) })] }));
}
