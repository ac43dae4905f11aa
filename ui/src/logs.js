import { Fragment as _Fragment, jsx as _jsx, jsxs as _jsxs } from "preact/jsx-runtime";
/** The Logs page: the search, its histogram, the fields sidebar, and the tabs. */
import { useSignal } from '@preact/signals';
import { useEffect } from 'preact/hooks';
import { Compare } from './compare';
import { ContextPanel } from './context';
import { Cost } from './cost';
import { Welcome, useEmptiness } from './empty';
import { Errors } from './errors';
import { Fields } from './fields';
import { Header, isHelpOpen } from './header';
import { Histogram } from './histogram';
import { Icon } from './icons';
import { Lines, jumpToNewest, showsFeed, useFeeds } from './lines';
import { ShareMenu, TimeMenu, ViewMenu } from './menus';
import { MetricChart } from './metric';
import { NotifyButton } from './notify';
import { Patterns } from './patterns';
import { LogPlan, PlanDisclosure } from './plan';
import { RankedLines } from './ranking';
import { focusLines, isShortcut } from './rows';
import { SavedMenu } from './saved';
import { Reading, SearchBar, searchField } from './searchbar';
import { Statistics } from './statistics';
import { following, isMetric, navigate, nextPaint, query, showFields, translationError, view } from './state';
import { isLive } from './time';
/** The tabs, in display order. */
const TABS = {
    lines: { label: 'Lines', Content: RankedLines },
    errors: { label: 'Errors', Content: Errors },
    chart: { label: 'Chart', Content: Statistics },
    patterns: { label: 'Patterns', Content: Patterns },
    compare: { label: 'Compare', Content: Compare, hidesFields: true },
    cost: { label: 'Cost', Content: Cost, hidesFields: true },
};
export function LogsPage() {
    const feeds = useFeeds();
    const emptiness = useEmptiness(feeds);
    const chartError = useSignal('');
    const { range, at, tab, context } = view.value;
    // Defer the editor bundle and the sidebar's queries, which would delay the first lines.
    const isInitialLoadDone = !showsFeed.value || feeds.current !== undefined;
    useEffect(() => void (isInitialLoadDone && nextPaint().then(() => searchField.loadEditor())), [isInitialLoadDone]);
    const isFollowing = following.value && isLive(range) && !at;
    const toggleLive = () => {
        following.value = !isFollowing;
        if (isFollowing)
            feeds.current?.stopFollowing();
        else
            jumpToNewest();
    };
    useEffect(() => {
        const onKeyDown = (event) => {
            if (!isShortcut(event))
                return;
            if (event.key === '/')
                searchField.focus();
            else if (event.key === 'l')
                toggleLive();
            else if (event.key === 'f')
                showFields.value = !showFields.value;
            else
                return;
            event.preventDefault();
        };
        addEventListener('keydown', onKeyDown);
        return () => removeEventListener('keydown', onKeyDown);
    });
    const { Content, hidesFields } = TABS[tab] ?? TABS.lines;
    // The context panel takes the sidebar's room.
    const mayShowFields = !hidesFields && !context;
    const hasFields = showFields.value && mayShowFields;
    return (_jsxs(_Fragment, { children: [tab === 'lines' && (_jsx("nav", { "aria-label": "Shortcuts", class: "skip", children: _jsx("button", { class: "primary", onClick: focusLines, children: "Skip to the lines" }) })), _jsxs(Header, { children: [_jsx(SearchBar, { error: translationError.value || feeds.error || (isMetric.value ? chartError.value : '') }), _jsx(TimeMenu, {}), _jsxs("button", { class: `follow${isFollowing ? ' active' : ''}`, "aria-pressed": isFollowing, onClick: toggleLive, title: isFollowing ? 'Pause live tail' : 'Start live tail', children: [_jsx(Icon, { name: isFollowing ? 'pause' : 'play' }), _jsx("span", { children: "Live" })] })] }), _jsx(Reading, {}), emptiness.isNewStore ? (_jsx(Welcome, { emptiness: emptiness })) : isMetric.value ? (_jsxs("main", { class: "single", children: [_jsxs("div", { class: "toolbar end", children: [_jsx(SavedMenu, {}), _jsx(ViewMenu, {}), _jsx(ShareMenu, {})] }), _jsx(MetricChart, { queryForStep: () => query.value, onError: (message) => (chartError.value = message) })] })) : (_jsxs(_Fragment, { children: [_jsx(Histogram, { children: _jsx(PlanDisclosure, { children: _jsx(LogPlan, {}) }) }), _jsxs("main", { class: hasFields ? 'with-fields' : context ? 'with-context' : '', children: [_jsxs("div", { class: `tabbar${showFields.value ? ' with-sidebar' : ''}`, children: [_jsxs("button", { class: "toggle", disabled: !mayShowFields, "aria-pressed": showFields.value, title: "Fields", onClick: () => (showFields.value = !showFields.value), children: [_jsx(Icon, { name: "fields" }), _jsx("span", { children: "Fields" })] }), _jsx("div", { class: "tabs", role: "tablist", children: Object.entries(TABS).map(([name, { label }]) => (_jsx("button", { role: "tab", "aria-selected": tab === name, onClick: () => navigate({ tab: name }), children: label }, name))) }), _jsx(SavedMenu, {}), _jsx(NotifyButton, {}), _jsx(ViewMenu, {}), _jsx(ShareMenu, { canDownload: true }), _jsx("button", { class: "menu-button", title: "Help", "aria-label": "Help", onClick: () => (isHelpOpen.value = true), children: "?" })] }), _jsx("div", { class: `content${feeds.next && showsFeed.value ? ' searching' : ''}`, children: showsFeed.value ? _jsx(Lines, { feeds: feeds, emptiness: emptiness }) : _jsx(Content, {}) }), hasFields && isInitialLoadDone && _jsx(Fields, {}), context && _jsx(ContextPanel, {})] })] }))] }));
}
