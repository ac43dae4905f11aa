/** The menu of saved searches: named views that the users of a tenant share. */

import { useSignal } from '@preact/signals'
import { DEADLINE_MS, may, precondition, request } from './api'
import { Icon } from './icons'
import { ViewLink } from './link'
import { useAction, useLoad } from './load'
import { Menu } from './menus'
import { Failure } from './report'
import { following, showToast, view } from './state'
import { isLive } from './time'
import { parseView, viewParameters } from './view'

interface SavedSearch {
  name: string
  query: string
  /** URL parameters. */
  view: string
  author: string
  version: string
}

const PATH = 'api/v1/searches'

export const SavedMenu = () => (
  <Menu icon="bookmark" label="Saved" title="Saved searches" class="saved-menu">
    {(close) => <SavedSearches close={close} />}
  </Menu>
)

function SavedSearches({ close }: { close: () => void }) {
  const text = useSignal('')
  const changes = useSignal(0)
  const list = useLoad<SavedSearch[]>(
    async (signal) => (await (await request(PATH, {}, { signal })).json()).searches,
    [changes.value],
    { deadlineMs: DEADLINE_MS },
  )
  const { run, error } = useAction()

  const name = text.value.trim()
  const searches = list.value ?? []
  const existing = searches.find((search) => search.name === name)
  const matching = searches.filter((search) =>
    `${search.name} ${search.query}`.toLowerCase().includes(name.toLowerCase()),
  )

  // After a conflict, the list shows what the other person has saved.
  const change = (request: () => Promise<unknown>) => run(() => request().finally(() => changes.value++))
  const save = (event: Event) => {
    event.preventDefault()
    if (!name || !may('rules')) return
    const body = JSON.stringify({ view: String(new URLSearchParams(viewParameters(view.value))) })
    void change(async () => {
      await request(PATH, { name }, { method: 'PUT', body, headers: precondition(existing?.version) })
      showToast(`Saved as “${name}”`)
      close()
    })
  }
  const remove = ({ name, version }: SavedSearch) =>
    confirm(`Delete “${name}” for everybody?`) &&
    change(() => request(PATH, { name }, { method: 'DELETE', headers: precondition(version) }))
  const onOpen = (search: SavedSearch) => {
    following.value = isLive(parseView(search.view).range)
    close()
  }

  return (
    <div class="saved">
      <form onSubmit={save}>
        <input
          aria-label="Name"
          placeholder={may('rules') ? 'Find one, or name this view' : 'Find one'}
          maxLength={100}
          required
          value={text.value}
          onInput={(event) => (text.value = event.currentTarget.value)}
        />
        {may('rules') && <button class="primary">{existing ? 'Replace' : 'Save'}</button>}
      </form>
      {error && <p role="alert">{error}</p>}
      <Failure name="Saved searches" {...list} />
      {list.value?.length === 0 && <p class="muted">Nothing is saved yet. Your team sees what you save.</p>}
      <ul>
        {matching.map((search) => (
          <li key={search.name}>
            <span onClick={() => onOpen(search)}>
              <ViewLink
                class=""
                change={parseView(search.view)}
                title={search.author && `Saved by ${search.author}`}
              >
                {search.name}
                <code class="muted">{search.query}</code>
              </ViewLink>
            </span>
            {may('rules') && (
              <button aria-label={`Delete ${search.name}`} title="Delete" onClick={() => remove(search)}>
                <Icon name="close" />
              </button>
            )}
          </li>
        ))}
      </ul>
    </div>
  )
}
