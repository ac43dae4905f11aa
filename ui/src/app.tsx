/** The page as a whole: search and time above, then counts, fields and lines. */

import { computed, effect, useSignal } from '@preact/signals'
import { render } from 'preact'
import { useEffect, useLayoutEffect, useRef } from 'preact/hooks'
import { labelNames, labelValues, needsTenant, offline, tenant } from './api'
import { Chart } from './chart'
import { Feed } from './feed'
import { Fields, knownFields } from './fields'
import { Histogram } from './histogram'
import { Icon } from './icons'
import { everything, parse, remove } from './logql'
import { Help, ShareMenu, TenantForm, TimeMenu, ViewMenu } from './menus'
import { Patterns } from './patterns'
import { Rows, isTyping } from './rows'
import { Runs } from './runs'
import { SearchField } from './search'
import { Store } from './store'
import { type Tab, copy, following, isMetric, notice, painted, query, runs, show, showFields, view } from './state'
import { SECOND, isLive, now, parseTime, resolve } from './time'

const TABS: [Tab, string][] = [
  ['lines', 'Lines'],
  ['patterns', 'Patterns'],
  ['runs', 'Runs'],
  ['store', 'Store'],
]
const RETRY_EVERY = 2000
/** The page waits so long for its first lines before it is drawn without them, in milliseconds. */
const FIRST_LINES_WAIT = 80
const READY = new URL('../ready', import.meta.url)

/** The names of labels, which tell them from fields where the API mixes them. */
let labels = new Set<string>()

async function learnLabels() {
  const end = now()
  labels = new Set(await labelNames(end - 30n * 86400n * SECOND, end).catch(() => []))
  // Without service names, another label has to stand for everything.
  if (labels.size && !labels.has('service_name')) {
    everything.value = `{${['app', 'job'].find((name) => labels.has(name)) ?? [...labels][0]}=~".+"}`
  }
}

/** Begins to fetch the lines that the view asks for. */
function beginSearch() {
  const { range, at } = view.value
  const feed = new Feed(query.value, resolve(range), isLive(range) && !at, () => labels)
  return { feed, started: feed.start(at ? parseTime(at, now()) : undefined) }
}

/** The first search. It begins before the page is drawn, so that the server works meanwhile. */
let first = view.value.tab === 'lines' && !isMetric.value ? beginSearch() : undefined

function App() {
  const feed = useSignal<Feed | undefined>(first?.feed.state.value.entries.length ? first.feed : undefined)
  const isSearching = useSignal(!feed.value)
  const error = useSignal('')
  const isEmptyStore = useSignal(false)
  const help = useSignal(false)
  const { range, at, tab } = view.value
  const isLines = tab === 'lines' && !isMetric.value

  // A search begins. The lines of the one before stay until there are others. A layout effect runs before the parts of the page
  // set themselves up, so the request is under way meanwhile.
  useLayoutEffect(() => {
    if (!isLines) return
    const live = isLive(range) && !at
    const { feed: next, started } = first ?? beginSearch()
    first = undefined
    let isOver = false
    isSearching.value = feed.value !== next
    const search = async () => {
      await started
      const { entries, error: reason } = next.state.value
      // Nothing was found: whoever has just started Skald is greeted, and is not told of a search.
      if (!isOver && !entries.length && !reason) await learnLabels()
      if (isOver) return
      isSearching.value = false
      if (offline.value && feed.value) return
      error.value = reason
      if (reason && feed.value) return
      isEmptyStore.value = !labels.size && !entries.length && !reason
      if (feed.value !== next) feed.value?.end()
      feed.value = next
      if (!labels.size) {
        await painted()
        await learnLabels()
      }
      if (live && following.value && !isOver && !reason) next.follow(() => void resume())
    }
    /** A server may end a tail after a while, or it has gone away. */
    const resume = async () => {
      const answer = await fetch(READY).catch(() => undefined)
      if (!answer?.ok) offline.value = true
      else if (!next.atNewest) next.fallBehind()
      else setTimeout(() => !isOver && runs.value++, RETRY_EVERY)
    }
    void search()
    return () => {
      isOver = true
      next.stopFollowing()
    }
  }, [isLines, query.value, range.from, range.to, at, runs.value, tenant.value])

  // The code of the editor and the questions of the fields would hold up the first lines.
  const hasBegun = !isLines || feed.value !== undefined
  useEffect(() => void (hasBegun && painted().then(() => field.improve())), [hasBegun])

  // A server that went away is asked again until it is back. An empty store may get its first lines at any time.
  const isWaiting = offline.value || isEmptyStore.value
  useEffect(() => {
    if (!isWaiting) return
    const timer = setInterval(async () => {
      const answer = await fetch(READY).catch(() => undefined)
      if (!answer?.ok) return
      offline.value = false
      runs.value++
    }, RETRY_EVERY)
    return () => clearInterval(timer)
  }, [isWaiting])

  const newest = () => {
    if (at || !isLive(range)) show({ range: { from: 'now-1h', to: 'now' } })
    else runs.value++
  }
  const follow = () => {
    following.value = !(following.value && isLive(range) && !at)
    if (!following.value) feed.value?.stopFollowing()
    else newest()
  }

  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (isTyping(event) || event.metaKey || event.ctrlKey || event.altKey) return
      if (event.key === '/') field.focus()
      else if (event.key === '?') help.value = true
      else if (event.key === 'l') follow()
      else if (event.key === 'f') showFields.value = !showFields.value
      else return
      event.preventDefault()
    }
    addEventListener('keydown', onKey)
    return () => removeEventListener('keydown', onKey)
  })

  if (needsTenant.value)
    return (
      <TenantForm
        done={() => {
          needsTenant.value = false
          runs.value++
        }}
      />
    )
  const isFollowing = following.value && isLive(range) && !at
  const found = feed.value?.state.value
  const hasFields = showFields.value && tab !== 'store'
  return (
    <>
      <header>
        <a
          class="name"
          href="."
          title="All logs of the last hour"
          onClick={(event) => {
            event.preventDefault()
            field.text = ''
            show({ query: '', range: { from: 'now-1h', to: 'now' }, tab: 'lines' })
          }}
        >
          <img src={new URL('icon.svg', import.meta.url).href} alt="" width="24" height="24" />
          <span>Skald</span>
        </a>
        <Search error={error} />
        <TimeMenu />
        <button
          class={`follow${isFollowing ? ' on' : ''}`}
          aria-pressed={isFollowing}
          onClick={follow}
          title={isFollowing ? 'New lines are added as they come in' : 'Follow new lines'}
        >
          <Icon name={isFollowing ? 'pause' : 'play'} />
          <span>Live</span>
        </button>
        {tenant.value && (
          <button class="opener" title="Tenant" onClick={() => (needsTenant.value = true)}>
            {tenant.value}
          </button>
        )}
      </header>
      {offline.value && (
        <p class="banner" role="alert">
          The server does not answer. Trying again…
        </p>
      )}
      <Filters />
      {isEmptyStore.value ? (
        <Welcome />
      ) : isMetric.value ? (
        <main class="single">
          <Chart failed={(message) => (error.value = message)} />
        </main>
      ) : (
        <>
          <Histogram />
          <main class={hasFields ? 'with-fields' : ''}>
            <nav class={showFields.value ? 'beside' : ''}>
              <button
                class="toggle"
                disabled={tab === 'store'}
                aria-pressed={showFields.value}
                title="Fields"
                onClick={() => (showFields.value = !showFields.value)}
              >
                <Icon name="fields" />
                <span>Fields</span>
              </button>
              <div class="tabs" role="tablist">
                {TABS.map(([name, label]) => (
                  <button
                    key={name}
                    role="tab"
                    aria-selected={tab === name}
                    onClick={() => show({ tab: name, at })}
                  >
                    {label}
                  </button>
                ))}
              </div>
              <ViewMenu />
              <ShareMenu />
              <button class="opener" title="Help" aria-label="Help" onClick={() => (help.value = true)}>
                ?
              </button>
            </nav>
            {hasFields && hasBegun && <Fields />}
            <div class={`content${isSearching.value && isLines ? ' searching' : ''}`}>
              {tab === 'patterns' ? (
                <Patterns />
              ) : tab === 'runs' ? (
                <Runs />
              ) : tab === 'store' ? (
                <Store />
              ) : !feed.value || !found ? (
                <p class="empty quiet">Loading…</p>
              ) : found.entries.length ? (
                <Rows feed={feed.value} newest={newest} />
              ) : (
                <Nothing error={found.error} />
              )}
            </div>
          </main>
        </>
      )}
      <p class={`notice${notice.value ? ' on' : ''}`} role="status">
        {notice.value}
      </p>
      {help.value && <Help close={() => (help.value = false)} />}
    </>
  )
}

const month = () => ({ start: now() - 30n * 86400n * SECOND, end: now() })
/** The one field for queries. It outlives the component that shows it. */
const field = new SearchField(
  {
    labels: async () => (labels.size ? [...labels] : labelNames(month().start, month().end)),
    values: (name, selector) => labelValues(name, month().start, month().end, selector).catch(() => []),
    fields: () => knownFields,
  },
  (text) => show({ query: text.trim() }),
)
const typed = computed(() => view.value.query)
effect(() => {
  field.text = typed.value
})

/** The field for queries, and what the server says is wrong with them. */
function Search({ error }: { error: { value: string } }) {
  const place = useRef<HTMLDivElement>(null)
  useLayoutEffect(() => place.current!.append(field.element), [])
  useEffect(() => field.mark(error.value), [error.value])
  return (
    <div class={`search${error.value && !offline.value ? ' wrong' : ''}`} onClick={() => field.focus()}>
      <Icon name="search" />
      <div class="editor" ref={place} />
      {view.value.query && (
        <button class="clear" aria-label="Clear the search" title="Clear" onClick={() => show({ query: '' })}>
          <Icon name="close" />
        </button>
      )}
      {error.value && !offline.value && <p role="alert">{error.value}</p>}
    </div>
  )
}

/** The conditions of the query, each with a button that takes it out. */
function Filters() {
  const text = query.value
  // Words stand in the field as they were typed, and need no other form.
  if (text !== view.value.query.trim() || isMetric.value) return null
  const { filters } = parse(text)
  if (!filters.length) return null
  return (
    <ul class="filters" aria-label="Filters">
      {filters.map((filter) => {
        const rest = remove(text, filter)
        return (
          <li key={filter.from} class={filter.kind}>
            {filter.words && <span>{filter.words}</span>}
            <code>{filter.value}</code>
            <button
              aria-label={`Remove ${filter.text}`}
              title="Remove"
              onClick={() => show({ query: rest === everything.value ? '' : rest })}
            >
              <Icon name="close" />
            </button>
          </li>
        )
      })}
    </ul>
  )
}

function Nothing({ error }: { error: string }) {
  if (error) return <p class="empty">The search did not work. The reason stands below the search field.</p>
  const { range, query: typed } = view.value
  return (
    <div class="empty">
      <h2>No lines in this range</h2>
      <div class="choices">
        {[
          ['1d', 'Look at the last 24 hours'],
          ['7d', 'Look at the last 7 days'],
        ]
          .filter(([text]) => range.from !== `now-${text}`)
          .map(([text, label]) => (
            <button key={text} onClick={() => show({ range: { from: `now-${text}`, to: 'now' } })}>
              {label}
            </button>
          ))}
        {typed && <button onClick={() => show({ query: '' })}>Search everything</button>}
      </div>
    </div>
  )
}

/** What somebody sees who has just started Skald. */
function Welcome() {
  const server = new URL('../', import.meta.url).href
  const command = `curl ${server}loki/api/v1/push -H 'Content-Type: application/json' -d '{"streams": [{
  "stream": {"app": "hello"}, "values": [["'$(date +%s%N)'", "the first line"]]}]}'`
  return (
    <div class="empty welcome">
      <h2>Skald runs, and waits for logs</h2>
      <p>Send the first line. It appears here at once:</p>
      <pre>{command}</pre>
      <button class="main" onClick={() => copy(command, 'Command')}>
        <Icon name="copy" />
        Copy the command
      </button>
      <p class="quiet">
        Promtail, Alloy, Fluent Bit, Vector and OpenTelemetry send to <code>{server}loki/api/v1/push</code> or{' '}
        <code>{server}otlp/v1/logs</code>. To look around in an example, run <code>skald demo</code>.
      </p>
    </div>
  )
}

effect(() => {
  document.title = view.value.query ? `${view.value.query} – Skald` : 'Skald'
})
// Lines that come at once are drawn with the page, which takes less time than one after the other.
await Promise.race([first?.started, new Promise((done) => setTimeout(done, FIRST_LINES_WAIT))])
render(<App />, document.body)
