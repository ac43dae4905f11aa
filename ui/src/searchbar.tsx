/** The search field with its history, and how its text was read. */

import { computed, effect, useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { useEffect, useLayoutEffect, useRef } from 'preact/hooks'
import { fieldValues, labelNames, labelValues, offline } from './api'
import { currentFields, useFields } from './fieldlist'
import { clearHistory, searchHistory } from './history'
import { Icon } from './icons'
import { ViewLink } from './link'
import { extractSelector, matchAllSelector, parseQuery, removeFilter } from './logql'
import { Menu } from './menus'
import { Warnings } from './report'
import { RunOfSearch } from './runlink'
import { SearchField } from './search'
import { copyToClipboard, isMetric, navigate, query, showToast, translation, view } from './state'
import { plainText } from './terminal'
import { type Term, joinTerms, keepChoices, mergeWords } from './terms'
import { resolveRange } from './time'

function reportNoCompletions(error: Error) {
  showToast(`Completions: unknown, ${error.message}`)
  return []
}

/** The search that was entered last, until the view has it. By then, the user may have typed on. */
let entered: string | undefined

/** The search field is a singleton that outlives the component that mounts it. */
export const searchField: SearchField = new SearchField(
  {
    labels() {
      const { start, end } = resolveRange(view.value.range)
      return labelNames(start, end).catch(reportNoCompletions)
    },
    values(name, selector) {
      const { start, end } = resolveRange(view.value.range)
      return labelValues(name, start, end, selector).catch(reportNoCompletions)
    },
    fields: async () => (await currentFields()).fields.filter(({ isLabel }) => !isLabel).map(({ name }) => name),
    fieldValues(name) {
      const { start, end } = resolveRange(view.value.range)
      return fieldValues(name, extractSelector(query.value), start, end).catch(reportNoCompletions)
    },
  },
  (typed) => {
    entered = keepChoices(typed.trim(), translation.value.terms)
    if (entered !== typed.trim()) searchField.text = entered
    navigate({ query: entered })
  },
)
const searchText = computed(() => view.value.query)
effect(() => {
  if (searchText.value !== entered) searchField.text = searchText.value
  entered = undefined
})

/** The search field and the server's error message for the current query. */
export function SearchBar({ error }: { error: string }) {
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

function HistoryMenu({ onSelect }: { onSelect: (text: string) => void }) {
  const moveFocus = (event: KeyboardEvent) => {
    if (event.key !== 'ArrowDown' && event.key !== 'ArrowUp') return
    const { nextElementSibling, previousElementSibling } = event.target as Element
    ;((event.key === 'ArrowDown' ? nextElementSibling : previousElementSibling) as HTMLElement | null)?.focus()
    event.preventDefault()
    event.stopPropagation()
  }
  return (
    // A click anywhere else in the search bar focuses the field.
    <div class="history" onClick={(event) => event.stopPropagation()}>
      <Menu icon="history" label="Recent searches" title="History">
        {(close) =>
          searchHistory.value.length ? (
            <div class="options" onKeyDown={moveFocus} onClick={close}>
              {searchHistory.value.map((text) => (
                <button key={text} title={text} onClick={() => onSelect(text)}>
                  <code>{text}</code>
                </button>
              ))}
              <button class="muted" onClick={clearHistory}>
                Clear history
              </button>
            </div>
          ) : (
            <div class="options muted">Your searches will appear here.</div>
          )
        }
      </Menu>
    </div>
  )
}

/** Shows each part of the search as a removable chip, and the LogQL that it has become. */
export function Reading() {
  const { text, query, isLogQL, alternative, warnings = [], error } = translation.value
  const terms = mergeWords(translation.value.terms)
  if (!text || error || isMetric.value) return null

  const chips = isLogQL
    ? parseQuery(query).filters.map((filter) => {
        const remaining = removeFilter(query, filter)
        return (
          <Chip text={filter.text} remaining={remaining === matchAllSelector.value ? '' : remaining}>
            {filter.description && <span>{filter.description}</span>}
            <code>{plainText(filter.value)}</code>
          </Chip>
        )
      })
    : terms.map((term) => (
        <Chip text={term.text} remaining={joinTerms(terms.filter((other) => other !== term))}>
          {term.meaning ? (
            <span class="meaning">{plainText(term.meaning)}</span>
          ) : (
            <code>{plainText(term.text)}</code>
          )}
        </Chip>
      ))
  if (!chips.length) return null
  return (
    <section class="reading" aria-label="Filters">
      <ul class="filters">{chips}</ul>
      {!isLogQL && <TranslatedQuery query={query} />}
      {terms.some(({ text }) => BARE_COMPARISON.test(text)) && <UnitHint terms={terms} />}
      <Warnings warnings={warnings} />
      <RunOfSearch text={text} />
      {alternative && (
        <p class="alternative">
          Did you mean{' '}
          <ViewLink change={{ query: alternative }}>
            <code>{alternative}</code>
          </ViewLink>
          ?
        </p>
      )}
    </section>
  )
}

const BARE_COMPARISON = /^-?([\w.]+) ?:?[<>]=? ?[\d.]+$/

/** Warns that `latency>30` also holds for `122µs`. */
function UnitHint({ terms }: { terms: Term[] }) {
  const fields = useFields()?.fields ?? []
  for (const { text } of terms) {
    const name = text.match(BARE_COMPARISON)?.[1].replaceAll('.', '_')
    const unit = fields.find((field) => field.name === name)?.unit
    if (unit && unit !== 'number')
      return (
        <p class="alternative" role="status">
          The values of {name} have units, which a plain number ignores. Add one, as in{' '}
          <code>{text + (unit === 'duration' ? 'ms' : 'KB')}</code>.
        </p>
      )
  }
  return null
}

/** `remaining` is the search without the chip. */
function Chip({ text, remaining, children }: { text: string; remaining: string; children: ComponentChildren }) {
  return (
    <li>
      {children}
      <button aria-label={`Remove ${text}`} title="Remove" onClick={() => navigate({ query: remaining })}>
        <Icon name="close" />
      </button>
    </li>
  )
}

function TranslatedQuery({ query }: { query: string }) {
  const isOpen = useSignal(false)
  const edit = () => {
    navigate({ query })
    searchField.focus()
  }
  return (
    <>
      <button class="plan-toggle" aria-expanded={isOpen.value} onClick={() => (isOpen.value = !isOpen.value)}>
        LogQL
        <Icon name="down" />
      </button>
      {isOpen.value && (
        <section class="translation" aria-label="LogQL">
          <code>{query}</code>
          <button aria-label="Copy LogQL" title="Copy LogQL" onClick={() => copyToClipboard(query, 'Query')}>
            <Icon name="copy" />
          </button>
          <button onClick={edit}>Edit as LogQL</button>
        </section>
      )}
    </>
  )
}
