/** The Logs page: the search, its histogram, the fields sidebar, and the tabs. */

import { useSignal } from '@preact/signals'
import type { ComponentType } from 'preact'
import { useEffect } from 'preact/hooks'
import { Compare } from './compare'
import { ContextPanel } from './context'
import { Cost } from './cost'
import { Welcome, useEmptiness } from './empty'
import { Errors } from './errors'
import { Fields } from './fields'
import { Header, isHelpOpen } from './header'
import { Histogram } from './histogram'
import { Icon } from './icons'
import { Lines, jumpToNewest, showsFeed, useFeeds } from './lines'
import { ShareMenu, TimeMenu, ViewMenu } from './menus'
import { MetricChart } from './metric'
import { NotifyButton } from './notify'
import { Patterns } from './patterns'
import { LogPlan, PlanDisclosure } from './plan'
import { RankedLines } from './ranking'
import { focusLines, isShortcut } from './rows'
import { SavedMenu } from './saved'
import { Reading, SearchBar, searchField } from './searchbar'
import { Statistics } from './statistics'
import { following, isMetric, navigate, nextPaint, query, showFields, translationError, view } from './state'
import { isLive } from './time'
import type { LogTab } from './view'

interface TabSpec {
  label: string
  /** For the Lines tab, what replaces the feed while the lines are ranked. */
  Content: ComponentType
  /** True if the fields sidebar does not apply to the tab. */
  hidesFields?: boolean
}

/** The tabs, in display order. */
const TABS: Record<LogTab, TabSpec> = {
  lines: { label: 'Lines', Content: RankedLines },
  errors: { label: 'Errors', Content: Errors },
  chart: { label: 'Chart', Content: Statistics },
  patterns: { label: 'Patterns', Content: Patterns },
  compare: { label: 'Compare', Content: Compare, hidesFields: true },
  cost: { label: 'Cost', Content: Cost, hidesFields: true },
}

export function LogsPage() {
  const feeds = useFeeds()
  const emptiness = useEmptiness(feeds)
  const chartError = useSignal('')
  const { range, at, tab, context } = view.value

  // Defer the editor bundle and the sidebar's queries, which would delay the first lines.
  const isInitialLoadDone = !showsFeed.value || feeds.current !== undefined
  useEffect(() => void (isInitialLoadDone && nextPaint().then(() => searchField.loadEditor())), [isInitialLoadDone])

  const isFollowing = following.value && isLive(range) && !at
  const toggleLive = () => {
    following.value = !isFollowing
    if (isFollowing) feeds.current?.stopFollowing()
    else jumpToNewest()
  }

  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      if (!isShortcut(event)) return
      if (event.key === '/') searchField.focus()
      else if (event.key === 'l') toggleLive()
      else if (event.key === 'f') showFields.value = !showFields.value
      else return
      event.preventDefault()
    }
    addEventListener('keydown', onKeyDown)
    return () => removeEventListener('keydown', onKeyDown)
  })

  const { Content, hidesFields } = TABS[tab as LogTab] ?? TABS.lines
  // The context panel takes the sidebar's room.
  const mayShowFields = !hidesFields && !context
  const hasFields = showFields.value && mayShowFields
  return (
    <>
      {tab === 'lines' && (
        <nav aria-label="Shortcuts" class="skip">
          <button class="primary" onClick={focusLines}>
            Skip to the lines
          </button>
        </nav>
      )}
      <Header>
        <SearchBar error={translationError.value || feeds.error || (isMetric.value ? chartError.value : '')} />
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
      </Header>
      <Reading />
      {emptiness.isNewStore ? (
        <Welcome emptiness={emptiness} />
      ) : isMetric.value ? (
        <main class="single">
          <div class="toolbar end">
            <SavedMenu />
            <ViewMenu />
            <ShareMenu />
          </div>
          <MetricChart queryForStep={() => query.value} onError={(message) => (chartError.value = message)} />
        </main>
      ) : (
        <>
          <Histogram>
            <PlanDisclosure>
              <LogPlan />
            </PlanDisclosure>
          </Histogram>
          <main class={hasFields ? 'with-fields' : context ? 'with-context' : ''}>
            <div class={`tabbar${showFields.value ? ' with-sidebar' : ''}`}>
              <button
                class="toggle"
                disabled={!mayShowFields}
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
                    onClick={() => navigate({ tab: name as LogTab })}
                  >
                    {label}
                  </button>
                ))}
              </div>
              <SavedMenu />
              <NotifyButton />
              <ViewMenu />
              <ShareMenu canDownload />
              <button class="menu-button" title="Help" aria-label="Help" onClick={() => (isHelpOpen.value = true)}>
                ?
              </button>
            </div>
            <div class={`content${feeds.next && showsFeed.value ? ' searching' : ''}`}>
              {showsFeed.value ? <Lines feeds={feeds} emptiness={emptiness} /> : <Content />}
            </div>
            {hasFields && isInitialLoadDone && <Fields />}
            {context && <ContextPanel />}
          </main>
        </>
      )}
    </>
  )
}
