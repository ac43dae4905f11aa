/** Entry point and top-level layout: search bar, time picker, histogram, fields sidebar and tabs. */

import { computed, effect, useSignal } from '@preact/signals'
import { type ComponentType, render } from 'preact'
import { useEffect, useLayoutEffect, useRef } from 'preact/hooks'
import { readableTenants } from './account'
import { Alerts, AlertsBadge } from './alerts'
import {
  account,
  accountLoaded,
  isSignedOut,
  labelNames,
  labelValues,
  may,
  needsTenant,
  offline,
  tenant,
} from './api'
import { Compare } from './compare'
import { Cost } from './cost'
import { Feed, type FeedState } from './feed'
import { Fields, detectedFieldNames } from './fields'
import { Histogram } from './histogram'
import { Icon } from './icons'
import { matchAllSelector, parseQuery, removeFilter } from './logql'
import { Help, ShareMenu, TenantForm, TimeMenu, ViewMenu } from './menus'
import { MetricChart } from './metric'
import { Patterns } from './patterns'
import { LogPlan, PlanDisclosure } from './plan'
import { SearchProgress } from './progress'
import { Rows, isTyping } from './rows'
import { Runs } from './runs'
import { SearchField } from './search'
import { HistoryMenu, TranslatedQuery } from './searchbar'
import { AccountMenu, NoAccess, PolicyNotice, SignedOut } from './session'
import { Status } from './status'
import {
  type Tab,
  copyToClipboard,
  following,
  isMetric,
  navigate,
  nextPaint,
  query,
  refreshCount,
  showFields,
  toast,
  translated,
  translationError,
  view,
} from './state'
import { plainText } from './terminal'
import { SECOND, isLive, now, parseTime, resolveRange } from './time'
import { hasUnnamedStreams, translate } from './translation'

interface TabSpec {
  label: string
  /** The content of the tab. `App` renders the Lines tab itself, because it owns the feed. */
  Content?: ComponentType
  /** True if the fields sidebar does not apply to the tab. */
  hidesFields?: boolean
}

/** The tabs, in display order. */
const TABS: Partial<Record<Tab, TabSpec>> = {
  lines: { label: 'Lines' },
  // Analyses of the current query.
  patterns: { label: 'Patterns', Content: Patterns },
  compare: { label: 'Compare', Content: Compare, hidesFields: true },
  runs: { label: 'Runs', Content: Runs, hidesFields: true },
  cost: { label: 'Cost', Content: Cost, hidesFields: true },
  // The state of the server.
  alerts: { label: 'Alerts', Content: Alerts, hidesFields: true },
  status: { label: 'Status', Content: Status, hidesFields: true },
}
const RETRY_INTERVAL_MS = 2000
/** How long the first render waits for the initial query. */
const INITIAL_RENDER_TIMEOUT_MS = 80
const READY_URL = new URL('../ready', import.meta.url)

/** Stream label names. Tail responses mix labels and fields, and this set separates them. */
let streamLabels = new Set<string>()

/** Also corrects the selector of the empty search, if it misses streams or may be why a query was rejected. */
async function loadLabelNames(wasRejected = false) {
  const end = now()
  const start = end - 30n * 86400n * SECOND
  const [names, missesStreams] = await Promise.all([
    labelNames(start, end).catch(() => []),
    hasUnnamedStreams(start, end),
  ])
  streamLabels = new Set(names)
  if (wasRejected || missesStreams || (names.length && !streamLabels.has('service_name'))) {
    const { query, error } = await translate('')
    if (!error) matchAllSelector.value = query
  }
}

/** Starts fetching the log lines for the current view. */
function startSearch() {
  const { range, at } = view.value
  const feed = new Feed(query.value, resolveRange(range), isLive(range) && !at, () => streamLabels)
  return { feed, started: feed.start(at ? parseTime(at, now()) : undefined) }
}

await accountLoaded
const hasNoAccess = account.value && !readableTenants(account.value).length
if (translated) await translated
/** Started before the first render, so that the query runs concurrently with it. */
let initialSearch = view.value.tab === 'lines' && !isMetric.value && !hasNoAccess ? startSearch() : undefined

function Root() {
  if (isSignedOut.value) return <SignedOut />
  return hasNoAccess ? <NoAccess account={account.value!} /> : <App />
}

function App() {
  const feed = useSignal<Feed | undefined>(
    initialSearch?.feed.state.value.entries.length ? initialSearch.feed : undefined,
  )
  /** The search that will replace `feed` as soon as it has something to display. */
  const nextFeed = useSignal<Feed | undefined>(undefined)
  const error = useSignal('')
  const isEmptyStore = useSignal(false)
  const isHelpOpen = useSignal(false)
  const { range, at, tab } = view.value
  const showsLines = tab === 'lines' && !isMetric.value

  // Start a search, keeping the previous results visible until the new ones arrive. A layout effect runs before the
  // effects of child components, so this request is sent first.
  useLayoutEffect(() => {
    // Other views report their own errors.
    if (!showsLines) return void (error.value = '')
    const live = isLive(range) && !at
    const { feed: next, started } = initialSearch ?? startSearch()
    initialSearch = undefined
    let cancelled = false
    nextFeed.value = feed.value === next ? undefined : next
    const search = async () => {
      await started
      const { entries, hasOldest, error: queryError } = next.state.value
      // An empty result may mean an empty store, which gets the welcome screen instead of "no results".
      if (!cancelled && !entries.length && !queryError) await loadLabelNames()
      if (cancelled) return
      nextFeed.value = undefined
      if (offline.value && feed.value) return
      error.value = queryError
      if (queryError && feed.value) return
      isEmptyStore.value = !streamLabels.size && !entries.length && hasOldest && may('write')
      if (feed.value !== next) feed.value?.close()
      feed.value = next
      if (!streamLabels.size) {
        await nextPaint()
        await loadLabelNames(queryError.includes('required'))
      }
      if (live && following.value && !cancelled && !queryError) next.follow(() => void reconnect())
    }
    /** Handles a closed tail: either it reached the server's maximum duration or the server is down. */
    const reconnect = async () => {
      const response = await fetch(READY_URL).catch(() => undefined)
      if (!response?.ok) offline.value = true
      else if (!next.atNewest) next.markStale()
      else setTimeout(() => !cancelled && refreshCount.value++, RETRY_INTERVAL_MS)
    }
    void search()
    return () => {
      cancelled = true
      // The displayed feed stays usable until its successor has loaded.
      if (feed.value !== next) return next.close()
      next.stopFollowing()
      next.stop()
    }
  }, [showsLines, query.value, range.from, range.to, at, refreshCount.value, tenant.value])

  // Defer the editor bundle and the sidebar's queries, which would delay the first lines.
  const isInitialLoadDone = !showsLines || feed.value !== undefined
  useEffect(() => void (isInitialLoadDone && nextPaint().then(() => searchField.loadEditor())), [isInitialLoadDone])

  // Poll while the server is unreachable, or while the store is empty and may receive its first entries.
  const shouldPoll = offline.value || isEmptyStore.value
  useEffect(() => {
    if (!shouldPoll) return
    const timer = setInterval(async () => {
      const response = await fetch(READY_URL).catch(() => undefined)
      if (!response?.ok) return
      offline.value = false
      refreshCount.value++
    }, RETRY_INTERVAL_MS)
    return () => clearInterval(timer)
  }, [shouldPoll])

  const jumpToNewest = () => {
    if (at || !isLive(range)) navigate({ range: { from: 'now-1h', to: 'now' } })
    else refreshCount.value++
  }
  const toggleLive = () => {
    following.value = !(following.value && isLive(range) && !at)
    if (!following.value) feed.value?.stopFollowing()
    else jumpToNewest()
  }

  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      if (isTyping(event) || event.metaKey || event.ctrlKey || event.altKey) return
      if (event.key === '/') searchField.focus()
      else if (event.key === '?') isHelpOpen.value = true
      else if (event.key === 'l') toggleLive()
      else if (event.key === 'f') showFields.value = !showFields.value
      else return
      event.preventDefault()
    }
    addEventListener('keydown', onKeyDown)
    return () => removeEventListener('keydown', onKeyDown)
  })

  if (needsTenant.value)
    return (
      <TenantForm
        onDone={() => {
          needsTenant.value = false
          refreshCount.value++
        }}
      />
    )
  const isFollowing = following.value && isLive(range) && !at
  const feedState = feed.value?.state.value
  const latestFeed = nextFeed.value ?? feed.value
  const { Content, hidesFields } = TABS[tab] ?? {}
  const hasFields = showFields.value && !hidesFields
  return (
    <>
      <header>
        <h1 class="visually-hidden">Skald</h1>
        <a
          class="name"
          href="."
          title="Show all logs from the last hour"
          onClick={(event) => {
            event.preventDefault()
            searchField.text = ''
            navigate({ query: '', range: { from: 'now-1h', to: 'now' }, tab: 'lines' })
          }}
        >
          <img src={new URL('icon.svg', import.meta.url).href} alt="" width="24" height="24" />
          <span>Skald</span>
        </a>
        <SearchBar error={translationError.value || error.value} />
        <TimeMenu />
        <button
          class={`follow${isFollowing ? ' active' : ''}`}
          aria-pressed={isFollowing}
          onClick={toggleLive}
          title={isFollowing ? 'Pause live tail' : 'Start live tail'}
        >
          <Icon name={isFollowing ? 'pause' : 'play'} />
          <span>Live</span>
        </button>
        {account.value ? (
          <AccountMenu account={account.value} />
        ) : (
          tenant.value && (
            <button class="menu-button" title="Switch tenant" onClick={() => (needsTenant.value = true)}>
              {tenant.value}
            </button>
          )
        )}
      </header>
      {offline.value && (
        <p class="banner" role="alert">
          Cannot reach the server. Retrying…
        </p>
      )}
      <PolicyNotice />
      <TranslatedQuery onEdit={() => searchField.focus()} />
      <FilterChips />
      {isEmptyStore.value ? (
        <Welcome />
      ) : isMetric.value ? (
        <main class="single">
          <MetricChart onError={(message) => (error.value = message)} />
        </main>
      ) : (
        <>
          <Histogram>
            <PlanDisclosure>
              <LogPlan />
            </PlanDisclosure>
          </Histogram>
          <main class={hasFields ? 'with-fields' : ''}>
            <nav class={showFields.value ? 'with-sidebar' : ''}>
              <button
                class="toggle"
                disabled={hidesFields}
                aria-pressed={showFields.value}
                title="Fields"
                onClick={() => (showFields.value = !showFields.value)}
              >
                <Icon name="fields" />
                <span>Fields</span>
              </button>
              <div class="tabs" role="tablist">
                {Object.entries(TABS).map(([name, { label }]) => (
                  <button
                    key={name}
                    role="tab"
                    aria-selected={tab === name}
                    onClick={() => navigate({ tab: name as Tab, at })}
                  >
                    {label}
                    {name === 'alerts' && isInitialLoadDone && <AlertsBadge />}
                  </button>
                ))}
              </div>
              <ViewMenu />
              <ShareMenu />
              <button class="menu-button" title="Help" aria-label="Help" onClick={() => (isHelpOpen.value = true)}>
                ?
              </button>
            </nav>
            {hasFields && isInitialLoadDone && <Fields />}
            <div class={`content${nextFeed.value && showsLines ? ' searching' : ''}`}>
              {showsLines && latestFeed && <SearchProgress key={latestFeed} feed={latestFeed} />}
              {Content ? (
                <Content />
              ) : !feed.value || !feedState ? (
                <p class="empty muted">Loading…</p>
              ) : feedState.entries.length ? (
                <Rows feed={feed.value} onJumpToNewest={jumpToNewest} />
              ) : (
                <NoResults state={feedState} />
              )}
            </div>
          </main>
        </>
      )}
      <p class={`toast${toast.value ? ' active' : ''}`} role="status">
        {toast.value}
      </p>
      {isHelpOpen.value && <Help close={() => (isHelpOpen.value = false)} />}
    </>
  )
}

const last30Days = () => ({ start: now() - 30n * 86400n * SECOND, end: now() })
/** The search field is a singleton that outlives the component that mounts it. */
const searchField = new SearchField(
  {
    labels: async () => (streamLabels.size ? [...streamLabels] : labelNames(last30Days().start, last30Days().end)),
    values: (name, selector) => labelValues(name, last30Days().start, last30Days().end, selector).catch(() => []),
    fields: () => detectedFieldNames,
  },
  (text) => navigate({ query: text.trim() }),
)
const searchText = computed(() => view.value.query)
effect(() => {
  searchField.text = searchText.value
})

/** The search field and the server's error message for the current query. */
function SearchBar({ error }: { error: string }) {
  const container = useRef<HTMLDivElement>(null)
  useLayoutEffect(() => container.current!.append(searchField.element), [])
  useEffect(() => searchField.showError(error), [error])
  return (
    <div class={`search${error && !offline.value ? ' invalid' : ''}`} onClick={() => searchField.focus()}>
      <Icon name="search" />
      <div class="editor" ref={container} />
      {view.value.query && (
        <button class="clear" aria-label="Clear search" title="Clear" onClick={() => navigate({ query: '' })}>
          <Icon name="close" />
        </button>
      )}
      <HistoryMenu onSelect={searchField.submit} />
      {error && !offline.value && <p role="alert">{error}</p>}
    </div>
  )
}

/** Shows each filter of the query as a removable chip. */
function FilterChips() {
  const text = query.value
  // A plain-text search needs no chips.
  if (text !== view.value.query.trim() || isMetric.value || translationError.value) return null
  const { filters } = parseQuery(text)
  if (!filters.length) return null
  return (
    <section aria-label="Filters">
      <ul class="filters">
        {filters.map((filter) => {
          const remaining = removeFilter(text, filter)
          return (
            <li key={filter.from} class={filter.kind}>
              {filter.description && <span>{filter.description}</span>}
              <code>{plainText(filter.value)}</code>
              <button
                aria-label={`Remove ${filter.text}`}
                title="Remove"
                onClick={() => navigate({ query: remaining === matchAllSelector.value ? '' : remaining })}
              >
                <Icon name="close" />
              </button>
            </li>
          )
        })}
      </ul>
    </section>
  )
}

function NoResults({ state }: { state: FeedState }) {
  if (state.error) return <p class="empty">The query failed. See the error below the search field.</p>
  if (state.loading || state.interruption) return <p class="empty muted">No matching lines so far.</p>

  const { range, query: searchText } = view.value
  return (
    <div class="empty">
      <h2>No logs in this time range</h2>
      <div class="options">
        {[
          ['1d', 'Search the last 24 hours'],
          ['7d', 'Search the last 7 days'],
        ]
          .filter(([duration]) => range.from !== `now-${duration}`)
          .map(([duration, label]) => (
            <button key={duration} onClick={() => navigate({ range: { from: `now-${duration}`, to: 'now' } })}>
              {label}
            </button>
          ))}
        {searchText && <button onClick={() => navigate({ query: '' })}>Show all logs</button>}
      </div>
    </div>
  )
}

/** Welcome screen for an empty store. */
function Welcome() {
  const baseUrl = new URL('../', import.meta.url).href
  const command = `curl ${baseUrl}loki/api/v1/push -H 'Content-Type: application/json' -d '{"streams": [{
  "stream": {"app": "hello"}, "values": [["'$(date +%s%N)'", "the first line"]]}]}'`
  return (
    <main class="single">
      <div class="empty welcome">
        <h2>Skald is ready to receive logs</h2>
        <p>Push a test line, and it will appear here:</p>
        <pre tabIndex={0}>{command}</pre>
        <button class="primary" onClick={() => copyToClipboard(command, 'Command')}>
          <Icon name="copy" />
          Copy command
        </button>
        <p class="muted">
          Point Promtail, Alloy, Fluent Bit, Vector or OpenTelemetry at <code>{baseUrl}loki/api/v1/push</code> or{' '}
          <code>{baseUrl}otlp/v1/logs</code>. To explore sample data, run <code>skald demo</code>.
        </p>
      </div>
    </main>
  )
}

effect(() => {
  document.title = view.value.query ? `${view.value.query} – Skald` : 'Skald'
})
// If the initial query is fast, one render with its results is cheaper than a second render after it.
await Promise.race([
  initialSearch?.started,
  new Promise((resolve) => setTimeout(resolve, INITIAL_RENDER_TIMEOUT_MS)),
])
render(<Root />, document.body)
