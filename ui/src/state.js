/**
 * Shared UI state. The view is encoded in the URL, so links and browser history restore it exactly. Display
 * preferences are persisted in `localStorage`.
 */
import { batch, computed, effect, signal } from '@preact/signals';
import { accountLoaded, linkedTenant, offline, tenant, tenantName } from './api';
import { matchAllSelector, parseQuery } from './logql';
import { toSearch } from './terms';
import { isLive, resolveRange } from './time';
import { NO_TRANSLATION, translateOrKeep } from './translation';
import { applyChange, parseView, viewParameters } from './view';
export const view = signal(parseView(location.search));
/** The translation of the view's search. The two change together. */
export const translation = signal(NO_TRANSLATION);
/** The view that will be shown once its search is translated. */
let target = view.value;
/** Incremented to reload the current view. */
export const refreshCount = signal(0);
/** The LogQL query that is sent to the API. */
export const query = computed(() => translation.value.query || matchAllSelector.value);
export const translationError = computed(() => translation.value.error);
export const isMetric = computed(() => !translationError.value && parseQuery(query.value).isMetric);
export const search = computed(() => toSearch(translation.value, query.value));
export function viewToUrl(view) {
    const params = new URLSearchParams([...(tenantName() ? [['tenant', tenantName()]] : []), ...viewParameters(view)]);
    return location.pathname + (params.size ? `?${params}` : '');
}
export const changedView = (change) => applyChange(view.value, change);
/** Applies `change` to the view and pushes a history entry. Reloads the view if the URL does not change. */
export function navigate(change) {
    const next = applyChange(target, change);
    if (viewToUrl(next) === viewToUrl(target))
        return void refreshCount.value++;
    history.pushState(null, '', viewToUrl(next));
    void show(next);
    if (isMobile())
        showFields.value = false;
}
/** Like `navigate`, without a history entry. For changes that come with every keystroke. */
export function amend(change) {
    const next = applyChange(target, change);
    history.replaceState(null, '', viewToUrl(next));
    void show(next);
}
async function show(next, isRefresh = false) {
    target = next;
    const text = next.query.trim();
    const { from, to } = view.value.range;
    const isSameText = text === translation.value.text;
    // The stream labels of the time range decide how a search is translated.
    const isCurrent = isSameText && !isRefresh && from === next.range.from && to === next.range.to;
    const result = !text
        ? NO_TRANSLATION
        : isCurrent
            ? undefined
            : await translateOrKeep(text, resolveRange(next.range));
    if (target !== next)
        return;
    batch(() => {
        view.value = next;
        if (result && !(offline.value && isSameText))
            translation.value = result;
    });
}
addEventListener('popstate', () => {
    if (linkedTenant() && linkedTenant() !== tenantName())
        location.reload();
    else
        void show(parseView(location.search));
});
/** Resolves when the account is known and the first search is translated. */
export const viewLoaded = accountLoaded.then(() => new Promise((resolve) => effect(() => {
    void [tenant.value, refreshCount.value];
    // Outside the effect, which would otherwise depend on everything that these read.
    queueMicrotask(() => {
        if (tenantName())
            history.replaceState(null, '', viewToUrl(target));
        void show(target, true).then(resolve);
    });
})));
function persistedSignal(name, fallback) {
    const stored = localStorage.getItem(name);
    const value = signal((stored === null ? fallback : typeof fallback === 'boolean' ? stored === 'true' : stored));
    effect(() => localStorage.setItem(name, String(value.value)));
    return value;
}
export const wrap = persistedSignal('wrap', false);
/** The weight of the past in smoothed curves, from 0 to 0.99. */
export const smoothing = persistedSignal('smoothing', '0');
export const utc = persistedSignal('utc', false);
export const oldestFirst = persistedSignal('oldestFirst', false);
export const raw = persistedSignal('raw', false);
export const relative = persistedSignal('relative', false);
export const showsPlan = signal(false);
export const isMobile = () => innerWidth <= 700;
/** On mobile the sidebar covers the log lines, so it starts closed and its state is not persisted. */
export const showFields = isMobile() ? signal(false) : persistedSignal('showFields', true);
export const theme = persistedSignal('theme', 'auto');
effect(() => {
    document.documentElement.dataset.theme = theme.value;
});
export function toggleColumn(name) {
    const { columns, sort } = view.value;
    if (!columns.includes(name))
        return navigate({ columns: [...columns, name] });
    navigate({
        columns: columns.filter((other) => other !== name),
        sort: sort.replace(/^-/, '') === name ? '' : sort,
    });
}
/** True while live tailing is on. */
export const following = signal(isLive(view.value.range) && !view.value.at);
/** Resolves after the browser has painted the next frame. */
export const nextPaint = () => new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
/** Text of the current toast notification, or empty. */
export const toast = signal('');
let toastTimer = 0;
export function showToast(text) {
    toast.value = text;
    clearTimeout(toastTimer);
    toastTimer = window.setTimeout(() => (toast.value = ''), 2500);
}
export async function copyToClipboard(text, description) {
    try {
        await navigator.clipboard.writeText(text);
    }
    catch {
        // The Clipboard API is available only in secure contexts (HTTPS and localhost).
        const textarea = document.createElement('textarea');
        textarea.value = text;
        document.body.append(textarea);
        textarea.select();
        document.execCommand('copy');
        textarea.remove();
    }
    showToast(`${description} copied`);
}
