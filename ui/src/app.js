import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** Entry point: chooses the page, and starts its first query. */
import { effect } from '@preact/signals';
import { render } from 'preact';
import { useEffect } from 'preact/hooks';
import { readableTenants } from './account';
import { Alerts } from './alerts';
import { account, isReachable, isSignedOut, needsTenant, offline, refusedTenant } from './api';
import { Header, isHelpOpen } from './header';
import { showsFeed, startInitialSearch } from './lines';
import { LogsPage } from './logs';
import { Help, ShareMenu, TenantForm, TimeMenu } from './menus';
import { NotifyButton } from './notify';
import { isShortcut } from './rows';
import { useRules } from './ruler';
import { RunPage } from './run';
import { Runs } from './runs';
import { SavedMenu } from './saved';
import { NoAccess, RefusedTenant, SignedOut } from './session';
import { refreshCount, toast, view, viewLoaded } from './state';
import { Status } from './status';
import { pageOfTab } from './view';
const RETRY_INTERVAL_MS = 2000;
/** How long the first render waits for the initial query. */
const INITIAL_RENDER_TIMEOUT_MS = 80;
await viewLoaded;
const hasNoAccess = account.value && !readableTenants(account.value).length;
/** Started before the first render, so that the query runs concurrently with it. */
const initialSearch = showsFeed.value && !hasNoAccess && !refusedTenant.value ? startInitialSearch() : undefined;
function Root() {
    if (isSignedOut.value)
        return _jsx(SignedOut, {});
    if (hasNoAccess)
        return _jsx(NoAccess, { account: account.value });
    if (refusedTenant.value)
        return _jsx(RefusedTenant, { account: account.value, id: refusedTenant.value });
    if (!needsTenant.value)
        return _jsx(App, {});
    return (_jsx(TenantForm, { onDone: () => {
            needsTenant.value = false;
            refreshCount.value++;
        } }));
}
function App() {
    useRules();
    useEffect(() => {
        if (!offline.value)
            return;
        const timer = setInterval(async () => {
            if (!(await isReachable()))
                return;
            offline.value = false;
            refreshCount.value++;
        }, RETRY_INTERVAL_MS);
        return () => clearInterval(timer);
    }, [offline.value]);
    useEffect(() => {
        const onKeyDown = (event) => isShortcut(event) && event.key === '?' && (isHelpOpen.value = true);
        addEventListener('keydown', onKeyDown);
        return () => removeEventListener('keydown', onKeyDown);
    }, []);
    return (_jsxs(_Fragment, { children: [pageOfTab(view.value.tab) === 'logs' ? _jsx(LogsPage, {}) : _jsx(OtherPage, {}), _jsx("p", { class: `toast${toast.value ? ' active' : ''}`, role: "status", children: toast.value }), isHelpOpen.value && _jsx(Help, { close: () => (isHelpOpen.value = false) })] }));
}
function OtherPage() {
    const { tab, run } = view.value;
    return (_jsxs(_Fragment, { children: [_jsxs(Header, { children: [_jsx("span", { class: "spacer" }), tab !== 'alerts' && _jsx(TimeMenu, {}), tab === 'runs' && _jsx(SavedMenu, {}), tab === 'runs' && _jsx(NotifyButton, {}), tab === 'runs' && _jsx(ShareMenu, {})] }), _jsx("main", { class: "page", children: _jsx("div", { class: "content", children: tab === 'alerts' ? _jsx(Alerts, {}) : tab === 'status' ? _jsx(Status, {}) : run ? _jsx(RunPage, {}) : _jsx(Runs, {}) }, tab + run) })] }));
}
effect(() => {
    const { query, tab, run } = view.value;
    const subject = pageOfTab(tab) === 'logs' ? query : run.replace(/^[^=]*=/, '') || tab[0].toUpperCase() + tab.slice(1);
    document.title = subject ? `${subject} – Skald` : 'Skald';
});
// If the initial query is fast, one render with its results is cheaper than a second render after it.
await Promise.race([initialSearch, new Promise((resolve) => setTimeout(resolve, INITIAL_RENDER_TIMEOUT_MS))]);
render(_jsx(Root, {}), document.body);
