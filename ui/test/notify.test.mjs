// "Notify me" and saved searches, against the real ruler and a webhook.
import { deepStrictEqual, match, strictEqual } from 'node:assert'
import { execFileSync } from 'node:child_process'
import { once } from 'node:events'
import { createServer } from 'node:http'
import { join } from 'node:path'
import { json } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import {
  Server,
  binary,
  checkAccessibility,
  expect,
  importSources,
  makeEntries,
  pageLink,
  rows,
  screenshot,
  search,
  startTask,
  tempDir,
  waitVisible,
} from './harness.mjs'

const SECOND = 1_000_000_000n
const secondsAgo = (seconds) => BigInt(Date.now()) * 1_000_000n - BigInt(seconds) * SECOND
const button = (within, name) => within.getByRole('button', { name, exact: true })

/** Starts a server whose default channel records the alerts that it gets, unless `webhook.status` is an error. */
async function startWithWebhook() {
  const webhook = { status: 204, alerts: [] }
  const receiver = createServer(async (request, response) => {
    const { alerts } = await json(request)
    if (webhook.status === 204) webhook.alerts.push(...alerts)
    response.writeHead(webhook.status, { Connection: 'close' }).end()
  })
  await once(receiver.listen(0, '127.0.0.1').unref(), 'listening')
  webhook.waitFor = async (name) => {
    for (let attempt = 0; !webhook.alerts.some((alert) => alert.name === name); attempt++) {
      expect(attempt < 1200, `the webhook gets the alert ${name}`)
      await sleep(100)
    }
    return webhook.alerts.find((alert) => alert.name === name)
  }

  const url = `http://127.0.0.1:${receiver.address().port}/skald`
  const server = await Server.start('notify', `ruler: {notify_url: "${url}", run_monitor_interval: 500ms}`)
  await server.push([{ stream: { app: 'shop' }, values: makeEntries(20, (i) => `order ${i} paid`) }])
  return { server, webhook }
}

/** Saves the default subscription to the search `text`. */
async function subscribe(page, server, text) {
  await page.goto(`${server.url}/?query=${encodeURIComponent(text)}`)
  await button(page, 'Notify me').click()
  await button(page, 'Save').click()
  await page.getByRole('dialog').waitFor({ state: 'detached' })
}

export default {
  async 'a search is previewed, tested, and sent with its lines and a link to them'({ page }) {
    const { server, webhook } = await startWithWebhook()
    const text = '(declined OR "{{ oops") -test'
    const push = (ago) =>
      server.push([
        { stream: { app: 'shop' }, values: makeEntries(4, (i) => `card ${i} Declined`, 1n, secondsAgo(ago)) },
      ])
    await push(3000)
    await push(1500)

    await page.goto(server.url)
    await search(page, text)
    // The page has these rows before the search, too.
    await waitVisible(page.locator('.row mark', { hasText: 'Declined' }))
    await button(page, 'Notify me').click()
    await waitVisible(page.getByText('It would have matched 8 times in the last day.'))
    await button(page, 'Send a test message').click()
    await waitVisible(page.getByText('Delivered.'))
    await screenshot(page, 'notify')
    await checkAccessibility(page)
    await button(page, 'Save').click()
    await page.getByRole('dialog').waitFor({ state: 'detached' })

    await push(1)
    const { annotations, link } = await webhook.waitFor(text)
    strictEqual(annotations.summary, '4 lines from shop')
    strictEqual(annotations.lines, 'card 3 Declined')
    await page.goto(link)
    await page.waitForFunction(() => document.querySelectorAll('.row').length === 4)

    await pageLink(page, /^Alerts/).click()
    await waitVisible(page.locator('.alerts .message', { hasText: /4 lines from shop.* sent to default/ }))
    await screenshot(page, 'notifications')
    await checkAccessibility(page)
  },

  async 'a failed run is sent with a link to its page'({ page }) {
    const { server, webhook } = await startWithWebhook()
    const act = await startTask(page, server)
    await act(() => pageLink(page, 'Runs').click())
    await act(() => button(page, 'Notify me').click())
    await act(() => button(page, 'Save').click())

    const crash = [
      'step=1 loss=0.5',
      'step=2 loss=0.4',
      'Traceback (most recent call last):',
      '  File "t.py", line 3, in main',
      'KeyError: 7',
    ]
    const values = makeEntries(crash.length, (i) => crash[i], SECOND, secondsAgo(30))
    await server.push([{ stream: { job_id: 'a&b 1', node: 'gpu7', status: 'x' }, values }])
    const { annotations, link } = await webhook.waitFor('Problems of runs')
    strictEqual(annotations.summary, 'Run a&b 1 has failed')
    match(annotations.description, /^Cause: KeyError: 7\n/)
    await page.goto(link)
    await waitVisible(page.locator('.run-page').getByText('KeyError: 7'))

    for (const [filter, preview] of [
      ['keyerror node=GPU7', 'It would have fired once'],
      ['owner=ada', 'It would not have fired'],
      ['lr=0.1', 'cannot filter by lr'],
    ]) {
      await page.goto(`${server.url}/?tab=runs&run_search=${encodeURIComponent(filter)}`)
      await button(page, 'Notify me').click()
      await waitVisible(page.getByText(preview))
    }
  },

  async 'new kinds of error include fatal ones'({ page }) {
    const { server } = await startWithWebhook()
    await server.push([{ stream: { app: 'ledger' }, values: makeEntries(1, () => 'level=fatal msg="no disk"') }])
    await page.goto(`${server.url}/?tab=errors`)
    await button(page, 'Notify me').first().click()
    await waitVisible(page.getByText('It would have matched once'))
  },

  async 'a silence fires, and a failing channel is shown'({ page }) {
    const { server, webhook } = await startWithWebhook()
    webhook.status = 503
    await page.goto(`${server.url}/?query=paid`)
    await button(page, 'Notify me').click()
    await page.getByLabel('When').selectOption('none')
    await button(page, 'Send a test message').click()
    await waitVisible(page.getByText('Not delivered: channel default: the receiver returned 503'))
    await button(page, 'Save').click()

    await pageLink(page, /^Alerts/).click()
    await page.getByText('Channel default is failing').waitFor({ timeout: 60_000 })
    webhook.status = 204
    strictEqual((await webhook.waitFor('paid')).annotations.summary, 'No line in the last 5 minutes: paid')
  },

  async 'rules are edited, muted, exported and deleted, and a stale edit is refused'({ page, server }) {
    await subscribe(page, server, 'bounce')
    await pageLink(page, /^Alerts/).click()
    const item = page.getByRole('listitem', { name: 'bounce' })
    await waitVisible(page.getByText('Alerts reach nobody'))

    const other = await page.context().newPage()
    await other.goto(page.url())
    await button(other, 'Edit').click()
    await waitVisible(other.getByText('This will reach nobody'))
    await button(item, 'Edit').click()
    await page.getByLabel('When').selectOption('more')
    await page.getByLabel('Number of lines').fill('7')
    await button(page, 'Save').click()
    await waitVisible(item.getByText('More than 7 lines in the last 5 minutes: bounce'))
    // The form stays open when the list behind it gets the change.
    await waitVisible(other.getByText('More than 7 lines in the last 5 minutes: bounce'))
    await button(other, 'Save').click()
    await waitVisible(other.getByText('has been changed in the meantime'))
    await other.close()

    await item.getByLabel('Mute').selectOption('for a day')
    await waitVisible(item.getByText(/muted until/))
    await button(item, 'Unmute').click()
    await waitVisible(item.getByLabel('Mute'))

    const [download] = await Promise.all([page.waitForEvent('download'), button(item, 'Export YAML').click()])
    const file = join(tempDir, 'exported.yaml')
    await download.saveAs(file)
    execFileSync(binary, ['rules', 'check', file], { stdio: 'pipe' })
    const diff = execFileSync(binary, ['rules', 'diff', '--addr', server.url, file], { encoding: 'utf8' })
    expect(
      diff.includes('+ exported/bounce') && !diff.includes('- notifications/'),
      `a sync keeps the rule: ${diff}`,
    )

    page.once('dialog', (dialog) => dialog.accept())
    await button(item, 'Delete').click()
    await item.waitFor({ state: 'detached' })
  },

  async 'the preview counts the starts of a condition'() {
    const { DEFAULTS, countFirings } = await importSources('subscription')
    const counts = [0, 2, 9, 9, 0, 0, 3, 9]
    const firings = ['more', 'none'].map((condition) =>
      countFirings({ ...DEFAULTS, condition, threshold: '3' }, counts),
    )
    deepStrictEqual(firings, [2, 2])
    strictEqual(countFirings({ ...DEFAULTS, condition: 'more', threshold: '9' }, counts), 0)
  },

  async 'a saved search restores the whole view for a colleague'({ browser, page, server }) {
    const view = 'query=bounce&from=now-6h&to=now&column=user.id'
    await page.goto(`${server.url}/?${view}`)
    await button(page, 'Saved searches: Saved').click()
    await page.getByRole('textbox', { name: 'Name' }).fill('Bounces / 100%')
    await button(page, 'Save').click()
    await waitVisible(page.getByText('Saved as'))

    const colleague = await browser.newPage({ viewport: { width: 390, height: 800 } })
    await colleague.goto(`${server.url}/?tab=runs`)
    await button(colleague, 'Saved searches: Saved').click()
    await waitVisible(colleague.getByRole('link', { name: /^Bounces/ }))
    await checkAccessibility(colleague)
    await colleague.getByRole('link', { name: /^Bounces/ }).click()
    await waitVisible(rows(colleague, 'bounce'))
    strictEqual(new URL(colleague.url()).search, `?${view}`)
    await colleague.close()

    await button(page, 'Saved searches: Saved').click()
    page.once('dialog', (dialog) => dialog.accept())
    await button(page, 'Delete Bounces / 100%').click()
    await waitVisible(page.getByText('Nothing is saved yet'))
  },
}
