import { jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Menus and dialogs: time picker, view options, sharing and export, help, and the tenant form. */
import { useSignal } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { tenant } from './api';
import { FORMATS, download } from './download';
import { formatCount } from './histogram';
import { Icon } from './icons';
import { copyToClipboard, following, navigate, oldestFirst, query, raw, relative, showToast, theme, utc, view, viewToUrl, wrap, showsPlan, } from './state';
import { PRESET_RANGES, formatRange, formatTimeInput, parseTimeInput, resolveRange } from './time';
/** A dropdown menu. Escape or a click outside closes it. */
export function Menu(props) {
    const isOpen = useSignal(false);
    const root = useRef(null);
    const close = () => {
        isOpen.value = false;
        root.current?.querySelector('button')?.focus();
    };
    useEffect(() => {
        if (!isOpen.value)
            return;
        root.current?.querySelector('.panel button, .panel input')?.focus({ preventScroll: true });
        const onPointerDown = (event) => !event.composedPath().includes(root.current) && (isOpen.value = false);
        const onKeyDown = (event) => event.key === 'Escape' && close();
        addEventListener('pointerdown', onPointerDown);
        addEventListener('keydown', onKeyDown);
        return () => {
            removeEventListener('pointerdown', onPointerDown);
            removeEventListener('keydown', onKeyDown);
        };
    }, [isOpen.value]);
    return (_jsxs("div", { class: `menu ${props.class ?? ''}`, ref: root, children: [_jsxs("button", { class: "menu-button", title: props.title, "aria-label": `${props.title}: ${props.label}`, "aria-haspopup": "dialog", "aria-expanded": isOpen.value, onClick: () => (isOpen.value = !isOpen.value), children: [_jsx(Icon, { name: props.icon }), _jsx("span", { children: props.label }), _jsx(Icon, { name: "down" })] }), isOpen.value && (_jsx("div", { class: "panel", role: "dialog", "aria-label": props.title, children: props.children(close) }))] }));
}
export function TimeMenu() {
    const { range } = view.value;
    return (_jsx(Menu, { icon: "clock", label: formatRange(range, utc.value), title: "Time range", class: "time-menu", children: (close) => _jsx(TimePicker, { close: close }) }));
}
function TimePicker({ close }) {
    const span = resolveRange(view.value.range);
    const from = useSignal(formatTimeInput(span.start, utc.value));
    const to = useSignal(view.value.range.to === 'now' ? 'now' : formatTimeInput(span.end, utc.value));
    const error = useSignal('');
    const applyRange = (range) => {
        following.value = range.to === 'now';
        navigate({ range });
        close();
    };
    const submit = (event) => {
        event.preventDefault();
        const [start, end] = [from.value, to.value].map((text) => parseTimeInput(text, utc.value));
        if (!start || !end)
            error.value = 'Enter a time such as 14:30, yesterday 9:00, 2 hours ago, or 2026-01-31 03:15';
        else if (start >= end)
            error.value = 'The end must be after the start';
        else
            applyRange({
                from: /^now/.test(from.value) ? from.value : String(start),
                to: /^now/.test(to.value) ? to.value : String(end),
            });
    };
    return (_jsxs("div", { class: "time-picker", children: [_jsx("div", { class: "presets", children: PRESET_RANGES.map(([text, name]) => (_jsx("button", { "aria-pressed": view.value.range.from === `now-${text}` && view.value.range.to === 'now', onClick: () => applyRange({ from: `now-${text}`, to: 'now' }), children: name }, text))) }), _jsxs("form", { onSubmit: submit, children: [_jsx(TimeInput, { label: "From", state: from }), _jsx(TimeInput, { label: "To", state: to }), error.value && _jsx("p", { role: "alert", children: error.value }), _jsx("button", { class: "primary", children: "Apply" }), _jsx(Checkbox, { label: "Use UTC", state: utc })] })] }));
}
/** A text input for a timestamp, with a button that opens the native date picker. */
function TimeInput({ label, state }) {
    const picker = useRef(null);
    const openPicker = () => {
        const at = parseTimeInput(state.value, utc.value);
        if (at)
            picker.current.value = formatTimeInput(at, utc.value).replace(' ', 'T');
        picker.current.showPicker();
    };
    return (_jsxs("label", { children: [label, _jsxs("span", { class: "time-input", children: [_jsx("input", { value: state.value, onInput: (event) => (state.value = event.currentTarget.value) }), _jsx("button", { type: "button", title: "Pick a time", "aria-label": `Pick a time: ${label}`, onClick: openPicker, children: _jsx(Icon, { name: "calendar" }) }), _jsx("input", { ref: picker, type: "datetime-local", step: "1", tabIndex: -1, "aria-hidden": "true", onInput: (event) => (state.value = event.currentTarget.value.replace('T', ' ')) })] })] }));
}
function Checkbox({ label, state }) {
    return (_jsxs("label", { class: "checkbox", children: [_jsx("input", { type: "checkbox", checked: state.value, onChange: () => (state.value = !state.value) }), label] }));
}
/** The reader's preference, which a link can override. */
const isOldestFirst = {
    get value() {
        return oldestFirst.value || view.value.order === 'oldest';
    },
    set value(value) {
        oldestFirst.value = value;
        if (view.value.order)
            navigate({ order: '' });
    },
};
export function ViewMenu() {
    const { columns } = view.value;
    return (_jsx(Menu, { icon: "more", label: "View", title: "View", children: () => (_jsxs("div", { class: "options", children: [_jsx(Checkbox, { label: "Wrap long lines", state: wrap }), _jsx(Checkbox, { label: "Oldest first", state: isOldestFirst }), _jsx(Checkbox, { label: "Show raw lines", state: raw }), _jsx(Checkbox, { label: "Use UTC", state: utc }), _jsx(Checkbox, { label: "Relative timestamps", state: relative }), _jsx(Checkbox, { label: "Query plan", state: showsPlan }), columns.length > 0 && (_jsxs("button", { onClick: () => navigate({ columns: [], sort: '' }), children: ["Remove columns: ", columns.join(', ')] })), _jsx("div", { class: "theme", role: "radiogroup", "aria-label": "Theme", children: [
                        ['auto', 'System'],
                        ['light', 'Light'],
                        ['dark', 'Dark'],
                    ].map(([name, label]) => (_jsx("button", { role: "radio", "aria-checked": theme.value === name, onClick: () => (theme.value = name), children: label }, name))) })] })) }));
}
export function ShareMenu({ canDownload }) {
    /** Progress of the current download, or `undefined` if there is none. */
    const downloadedLines = useSignal(undefined);
    const startDownload = async (format) => {
        downloadedLines.value = 0;
        try {
            await download(query.value, resolveRange(view.value.range), format, (count) => (downloadedLines.value = count));
        }
        catch (error) {
            showToast(`Download failed: ${error.message}`);
        }
        downloadedLines.value = undefined;
    };
    const copyLink = () => {
        const { start, end } = resolveRange(view.value.range);
        void copyToClipboard(location.origin + viewToUrl({ ...view.value, range: { from: String(start), to: String(end) } }), 'Link');
    };
    if (downloadedLines.value !== undefined) {
        return (_jsxs("span", { class: "download-progress", role: "status", children: [_jsx(Icon, { name: "download" }), downloadedLines.value ? `${formatCount(downloadedLines.value)} lines` : 'Downloading…'] }));
    }
    return (_jsx(Menu, { icon: "link", label: "Share", title: "Share", class: "share-menu", children: (close) => (_jsxs("div", { class: "options", children: [_jsx("button", { onClick: () => {
                        copyLink();
                        close();
                    }, children: "Copy link to this view" }), canDownload && _jsx("h2", { children: "Download all results" }), canDownload &&
                    FORMATS.map(([format, , label]) => (_jsx("button", { onClick: () => {
                            close();
                            void startDownload(format);
                        }, children: label }, format)))] })) }));
}
const SHORTCUTS = [
    ['/', 'Focus the search field'],
    ['↑  ↓', 'In the search field: previous or next search'],
    ['j  k', 'Next or previous line'],
    ['Enter', 'Expand or collapse the line'],
    ['Esc', 'Leave the search field, collapse the line, or close the context'],
    ['c', 'Show context'],
    ['←  →', 'In the histogram: move, select with Shift, and zoom with Enter'],
    ['g', 'Jump to the newest lines'],
    ['l', 'Start or pause live tail'],
    ['f', 'Toggle the fields sidebar'],
    ['?', 'Show this help'],
];
const EXAMPLES = [
    ['cuda "out of memory" -warning', 'words and phrases, in any order and case'],
    ['4bf92f3577b34da6', 'an ID, in lines, metadata and labels'],
    ['(timeout OR refused) NOT retry', 'alternatives and exclusions'],
    ['status:500 level:error duration>2s', 'fields, metadata and labels'],
    ['pod:api-* status:(502 OR 503)', 'wildcards and several values'],
    ['/timed? ?out/', 'a regular expression'],
    ['{app="checkout"} | json | status >= 500', 'LogQL'],
    ['sum by (app) (rate({namespace="prod"}[1m]))', 'LogQL: chart lines per second'],
];
export function Help({ close }) {
    const dialog = useRef(null);
    useEffect(() => dialog.current?.showModal(), []);
    return (_jsxs("dialog", { ref: dialog, onClose: close, onClick: (event) => event.target === event.currentTarget && event.currentTarget.close(), "aria-label": "Help", children: [_jsx("h2", { children: "Example searches" }), _jsx("dl", { children: EXAMPLES.map(([text, description]) => (_jsxs("div", { children: [_jsx("dt", { children: _jsx("code", { children: text }) }), _jsx("dd", { children: description })] }, text))) }), _jsx("h2", { children: "Keyboard shortcuts" }), _jsx("dl", { children: SHORTCUTS.map(([key, description]) => (_jsxs("div", { children: [_jsx("dt", { children: key.split('  ').map((name) => (_jsx("kbd", { children: name }, name))) }), _jsx("dd", { children: description })] }, key))) }), _jsx("button", { class: "primary", onClick: () => dialog.current?.close(), children: "Close" })] }));
}
/** Prompts for a tenant ID when the server requires one. */
export function TenantForm({ onDone }) {
    const name = useSignal(tenant.value);
    const submit = (event) => {
        event.preventDefault();
        tenant.value = name.value.trim();
        localStorage.setItem('tenant', tenant.value);
        onDone();
    };
    return (_jsx("main", { class: "single", children: _jsxs("form", { class: "empty tenant", onSubmit: submit, children: [_jsx("h1", { children: "Select a tenant" }), _jsx("p", { children: "This server is multi-tenant. Enter a tenant ID to continue." }), _jsxs("label", { children: ["Tenant", _jsx("input", { autofocus: true, required: true, value: name.value, onInput: (event) => (name.value = event.currentTarget.value) })] }), _jsx("button", { class: "primary", children: "Show logs" })] }) }));
}
