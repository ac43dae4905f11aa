import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The header of every page: the links to the pages, the page's own controls, and the account. */
import { effect, signal } from '@preact/signals';
import { AlertsBadge } from './alerts';
import { account, accountError, needsTenant, offline, tenant } from './api';
import { ViewLink } from './link';
import { pageWarnings } from './load';
import { Failure, toSentence } from './report';
import { AccountMenu, PolicyNotice } from './session';
import { view } from './state';
import { EMPTY_VIEW, pageOfTab } from './view';
const PAGES = [
    ['logs', 'Logs'],
    ['runs', 'Runs'],
    ['alerts', 'Alerts'],
    ['status', 'Status'],
];
export const isHelpOpen = signal(false);
/** The latest view of each page, apart from the pages of single runs. */
const latestViews = {};
effect(() => {
    if (!view.value.run)
        latestViews[pageOfTab(view.value.tab)] = view.value;
});
/** Returns `page` as the user left it. The pages share a time range, but a run's page has its own. */
export function pageView(page) {
    const range = (view.value.run && latestViews.runs?.range) || view.value.range;
    return { ...(latestViews[page] ?? { ...EMPTY_VIEW, tab: page === 'logs' ? 'lines' : page }), range, at: '' };
}
export function Header({ children }) {
    const current = pageOfTab(view.value.tab);
    return (_jsxs(_Fragment, { children: [_jsxs("header", { children: [_jsx("h1", { class: "visually-hidden", children: "Skald" }), _jsxs(ViewLink, { class: "name", change: EMPTY_VIEW, title: "Show all logs from the last hour", children: [_jsx("img", { src: new URL('icon.svg', import.meta.url).href, alt: "", width: "24", height: "24" }), _jsx("span", { children: "Skald" })] }), _jsx("nav", { class: "pages", "aria-label": "Pages", children: PAGES.map(([page, label]) => (_jsxs(ViewLink, { class: "", change: pageView(page), isCurrent: page === current, children: [label, page === 'alerts' && _jsx(AlertsBadge, {})] }, page))) }), children, account.value ? (_jsx(AccountMenu, { account: account.value })) : (tenant.value && (_jsx("button", { class: "menu-button", title: "Switch tenant", onClick: () => (needsTenant.value = true), children: tenant.value })))] }), offline.value && (_jsx("p", { class: "banner", role: "alert", children: "Cannot reach the server. Retrying\u2026" })), _jsx(PolicyNotice, {}), (accountError.value || pageWarnings.value.length > 0) && (_jsxs("section", { class: "page-warnings", "aria-label": "Warnings", children: [_jsx(Failure, { name: "Your account", error: accountError.value, retry: () => location.reload() }), pageWarnings.value.map((text) => (_jsx("p", { class: "note", children: toSentence(text) }, text)))] }))] }));
}
