/** The header of every page: the links to the pages, the page's own controls, and the account. */

import { effect, signal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import { AlertsBadge } from './alerts'
import { account, accountError, needsTenant, offline, tenant } from './api'
import { ViewLink } from './link'
import { pageWarnings } from './load'
import { Failure, toSentence } from './report'
import { AccountMenu, PolicyNotice } from './session'
import { view } from './state'
import { EMPTY_VIEW, type Page, type View, pageOfTab } from './view'

const PAGES: [Page, string][] = [
  ['logs', 'Logs'],
  ['runs', 'Runs'],
  ['alerts', 'Alerts'],
  ['status', 'Status'],
]

export const isHelpOpen = signal(false)

/** The latest view of each page, apart from the pages of single runs. */
const latestViews: Partial<Record<Page, View>> = {}
effect(() => {
  if (!view.value.run) latestViews[pageOfTab(view.value.tab)] = view.value
})

/** Returns `page` as the user left it. The pages share a time range, but a run's page has its own. */
export function pageView(page: Page): View {
  const range = (view.value.run && latestViews.runs?.range) || view.value.range
  return { ...(latestViews[page] ?? { ...EMPTY_VIEW, tab: page === 'logs' ? 'lines' : page }), range, at: '' }
}

export function Header({ children }: { children: ComponentChildren }) {
  const current = pageOfTab(view.value.tab)
  return (
    <>
      <header>
        <h1 class="visually-hidden">Skald</h1>
        <ViewLink class="name" change={EMPTY_VIEW} title="Show all logs from the last hour">
          <img src={new URL('icon.svg', import.meta.url).href} alt="" width="24" height="24" />
          <span>Skald</span>
        </ViewLink>
        <nav class="pages" aria-label="Pages">
          {PAGES.map(([page, label]) => (
            <ViewLink key={page} class="" change={pageView(page)} isCurrent={page === current}>
              {label}
              {page === 'alerts' && <AlertsBadge />}
            </ViewLink>
          ))}
        </nav>
        {children}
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
      {(accountError.value || pageWarnings.value.length > 0) && (
        <section class="page-warnings" aria-label="Warnings">
          <Failure name="Your account" error={accountError.value} retry={() => location.reload()} />
          {pageWarnings.value.map((text) => (
            <p class="note" key={text}>
              {toSentence(text)}
            </p>
          ))}
        </section>
      )}
    </>
  )
}
