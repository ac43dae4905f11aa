/** Entry point: chooses the page, and starts its first query. */

import { effect } from '@preact/signals'
import { render } from 'preact'
import { useEffect } from 'preact/hooks'
import { readableTenants } from './account'
import { Alerts } from './alerts'
import { account, isReachable, isSignedOut, needsTenant, offline, refusedTenant } from './api'
import { Header, isHelpOpen } from './header'
import { showsFeed, startInitialSearch } from './lines'
import { LogsPage } from './logs'
import { Help, ShareMenu, TenantForm, TimeMenu } from './menus'
import { NotifyButton } from './notify'
import { isShortcut } from './rows'
import { useRules } from './ruler'
import { RunPage } from './run'
import { Runs } from './runs'
import { SavedMenu } from './saved'
import { NoAccess, RefusedTenant, SignedOut } from './session'
import { refreshCount, toast, view, viewLoaded } from './state'
import { Status } from './status'
import { pageOfTab } from './view'

const RETRY_INTERVAL_MS = 2000
/** How long the first render waits for the initial query. */
const INITIAL_RENDER_TIMEOUT_MS = 80

await viewLoaded
const hasNoAccess = account.value && !readableTenants(account.value).length
/** Started before the first render, so that the query runs concurrently with it. */
const initialSearch = showsFeed.value && !hasNoAccess && !refusedTenant.value ? startInitialSearch() : undefined

function Root() {
  if (isSignedOut.value) return <SignedOut />
  if (hasNoAccess) return <NoAccess account={account.value!} />
  if (refusedTenant.value) return <RefusedTenant account={account.value!} id={refusedTenant.value} />
  if (!needsTenant.value) return <App />
  return (
    <TenantForm
      onDone={() => {
        needsTenant.value = false
        refreshCount.value++
      }}
    />
  )
}

function App() {
  useRules()
  useEffect(() => {
    if (!offline.value) return
    const timer = setInterval(async () => {
      if (!(await isReachable())) return
      offline.value = false
      refreshCount.value++
    }, RETRY_INTERVAL_MS)
    return () => clearInterval(timer)
  }, [offline.value])

  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => isShortcut(event) && event.key === '?' && (isHelpOpen.value = true)
    addEventListener('keydown', onKeyDown)
    return () => removeEventListener('keydown', onKeyDown)
  }, [])

  return (
    <>
      {pageOfTab(view.value.tab) === 'logs' ? <LogsPage /> : <OtherPage />}
      <p class={`toast${toast.value ? ' active' : ''}`} role="status">
        {toast.value}
      </p>
      {isHelpOpen.value && <Help close={() => (isHelpOpen.value = false)} />}
    </>
  )
}

function OtherPage() {
  const { tab, run } = view.value
  return (
    <>
      <Header>
        <span class="spacer" />
        {tab !== 'alerts' && <TimeMenu />}
        {tab === 'runs' && <SavedMenu />}
        {tab === 'runs' && <NotifyButton />}
        {tab === 'runs' && <ShareMenu />}
      </Header>
      <main class="page">
        <div class="content" key={tab + run}>
          {tab === 'alerts' ? <Alerts /> : tab === 'status' ? <Status /> : run ? <RunPage /> : <Runs />}
        </div>
      </main>
    </>
  )
}

effect(() => {
  const { query, tab, run } = view.value
  const subject =
    pageOfTab(tab) === 'logs' ? query : run.replace(/^[^=]*=/, '') || tab[0].toUpperCase() + tab.slice(1)
  document.title = subject ? `${subject} – Skald` : 'Skald'
})
// If the initial query is fast, one render with its results is cheaper than a second render after it.
await Promise.race([initialSearch, new Promise((resolve) => setTimeout(resolve, INITIAL_RENDER_TIMEOUT_MS))])
render(<Root />, document.body)
