/** What accompanies the search field: its history, and the LogQL that a search becomes. */

import { clearHistory, searchHistory } from './history'
import { Icon } from './icons'
import { Menu } from './menus'
import { copyToClipboard, navigate, translation, view } from './state'

export function HistoryMenu({ onSelect }: { onSelect: (text: string) => void }) {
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

export function TranslatedQuery({ onEdit }: { onEdit: () => void }) {
  const { text, query } = translation.value
  if (text !== view.value.query.trim() || query === text) return null
  const edit = () => {
    navigate({ query })
    onEdit()
  }
  return (
    <section class="translation" aria-label="LogQL">
      <span class="muted">LogQL</span>
      <code>{query}</code>
      <button aria-label="Copy LogQL" title="Copy LogQL" onClick={() => copyToClipboard(query, 'Query')}>
        <Icon name="copy" />
      </button>
      <button onClick={edit}>Edit as LogQL</button>
    </section>
  )
}
