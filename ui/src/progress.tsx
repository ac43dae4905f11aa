/** The bar above the log lines that shows how far a slow search has got, and stops or continues it. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import type { Feed, Interruption } from './feed'
import { utc } from './state'
import { type TimeSpan, formatShort } from './time'

/** A quicker search shows no bar, which would only flicker and shift the lines. */
const SHOW_DELAY_MS = 500

const TITLES: Record<Interruption['reason'], string> = {
  stopped: 'Search stopped.',
  timeout: 'Search timed out.',
  error: 'Search failed.',
}

export function SearchProgress({ feed }: { feed: Feed }) {
  const { loading, interruption, searched } = feed.state.value
  const isUnfinished = loading !== '' || interruption !== undefined

  // Resetting is delayed too, so that the bar stays visible from one page to the next.
  const isSlow = useSignal(false)
  useEffect(() => {
    const timer = setTimeout(() => (isSlow.value = isUnfinished), SHOW_DELAY_MS)
    return () => clearTimeout(timer)
  }, [isUnfinished])
  if (!interruption && !(loading && isSlow.value)) return null

  const percent = searched ? percentage(searched, feed.span) : 0
  return (
    <section class="search-progress" aria-label="Search progress">
      <progress max={100} value={percent} aria-label="Time range searched" />
      <p>
        <strong role="status">{interruption ? TITLES[interruption.reason] : 'Searching…'}</strong>{' '}
        {searched
          ? `Covered ${formatSpan(searched)}, ${percent}% of the time range.`
          : 'No part of the time range is covered yet.'}{' '}
        <span class="muted">{interruption?.message}</span>
      </p>
      <button class="primary" onClick={() => (interruption ? feed.resume() : feed.stop())}>
        {interruption ? 'Continue' : 'Stop'}
      </button>
    </section>
  )
}

const formatSpan = ({ start, end }: TimeSpan) => `${formatShort(start, utc.value)} – ${formatShort(end, utc.value)}`

/** Returns how much of `range` lies in `searched`, rounded down. A live search extends beyond `range`. */
function percentage(searched: TimeSpan, range: TimeSpan): number {
  const end = searched.end < range.end ? searched.end : range.end
  return Math.max(0, Number((100n * (end - searched.start)) / (range.end - range.start)))
}
