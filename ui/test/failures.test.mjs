// Unknown is never zero: what the pages show when requests fail, hang or come with warnings.
import { deepStrictEqual, strictEqual } from 'node:assert'
import {
  START,
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  rows,
  screenshot,
  waitVisible,
} from './harness.mjs'

const SECOND = 1_000_000_000n
const FAULT = 'made to fail'
const DESKTOP = { width: 1400, height: 900 }
const PHONE = { width: 375, height: 700 }
const ACTIVE_QUERY = { id: '1', tenant: 'fake', query: '{app="shop"}', seconds: 5, entries: 7 }
const RUN_ID = 'f'.repeat(32)

/** The phrases that say that there is nothing. */
const NONE = /(?<![\w.:,-])0 (?:[a-z]{3,}|B)\b|^0$|\b(?:no|none|nothing|forever|not have)\b.{0,24}/gim
const BUSY = /Loading…|Searching…|Counting…|Computing…|Finding |Asking |Checking |Reading the|Running the|^…$/m

async function startServer() {
  const server = await Server.start(
    'failures',
    'compactor: {retention_enabled: true}\nlimits_config: {retention_period: 720h}',
  )
  const request = (i) => JSON.stringify({ level: i % 9 ? 'info' : 'error', path: `/${i % 3}`, duration_ms: i + 1 })
  const training = (last) => (i) => (i < 20 ? `step=${i + 1} loss=${(2 / (i + 1)).toFixed(3)}` : last[i - 20])
  const crash = ['Traceback (most recent call last):', '  File "train.py", line 3, in <module>', 'KeyError: lr']
  await server.push([
    { stream: { app: 'shop' }, values: makeEntries(90, request, SECOND) },
    { stream: { app: 'shop' }, values: makeEntries(60, () => 'cart emptied', SECOND, START - 3600n * SECOND) },
    { stream: { app: 'trainer', run_id: RUN_ID }, values: makeEntries(23, training(crash), SECOND) },
    { stream: { app: 'trainer', run_id: 'fit' }, values: makeEntries(20, training([]), SECOND) },
  ])
  const old = makeEntries(2, () => 'old', 1n, START - 30n * 86400n * SECOND)
  await server.push([{ stream: { app: 'backfill', env: 'prod' }, values: old }]).catch(() => {})

  const group = 'name: shop\nrules:\n- alert: Orders\n  expr: sum(count_over_time({app="shop"}[1h])) > 0\n'
  expect(
    (await fetch(`${server.url}/loki/api/v1/rules/team`, { method: 'POST', body: group })).ok,
    'the rule is stored',
  )
  await fetch(`${server.url}/api/v1/searches?name=orders`, { method: 'PUT', body: '{"view":"query=shop"}' })
  return server
}

const click = (name) => (page) => page.getByRole('button', { name }).first().click()
const HISTOGRAM = { '.histogram .bar i': /count_over_time|v1\/search/ }

/**
 * Each page has its URL parameters, its parts with the requests that they need, and what to click. The click happens
 * unless its target depends on the request that fails.
 */
const PAGES = {
  lines: ['', { ...HISTOGRAM, '.row': /entries/, '.fields .value': /labels|label\/|topk/ }],
  'an expanded line': [
    'query=KeyError',
    { '.row': /entries|v1\/search/ },
    (page) => page.locator('.row-summary').first().click(),
  ],
  'the search for a run': [`query=${RUN_ID}`, { '.reading .alternative': /diagnosis|v1\/search/ }],
  'an empty search': [
    'query=app:backfill',
    { '.no-results li a': /entries|v1\/search/, '.rejections': /entries|rejections|v1\/search/ },
  ],
  context: ['context={app="shop"}&context_at=START', { '.context .row': /entries/ }],
  ranking: ['query=app:shop&sort=-duration_ms', { ...HISTOGRAM, '.row': /entries|v1\/search/ }],
  'a distribution': [
    'query=app:shop',
    { '.fields button:has-text("duration_ms")': /detected_fields|v1\/search/ },
    click(/^duration_ms/),
  ],
  'a metric query': ['query=sum(rate({app="shop"}[1m]))', { '.chart-plot': /query_range|v1\/search/ }],
  errors: ['tab=errors', { ...HISTOGRAM, '.error-kinds li': /errors/ }],
  chart: [
    'tab=chart&statistic=max',
    { '.statistics td': /topk|detected_fields/, '.chart-plot': /query_range|detected_fields/ },
  ],
  patterns: ['tab=patterns', { ...HISTOGRAM, '.patterns li': /patterns/ }],
  compare: ['tab=compare&query=app:shop+error', { '.sides': /compare|v1\/search/ }],
  cost: ['tab=cost', { '.cost td': /cost/ }],
  runs: [
    'tab=runs&run_group=node&metric=loss&chart=run_id=fit',
    { '.run-list td': /v1\/runs\?/, '.curves .chart-plot': /v1\/runs\?|curves/ },
  ],
  'a run': ['tab=runs&run=run_id=fit', { '.timeline li': /diagnosis/, '.curves .chart-plot': /diagnosis|curves/ }],
  'saved searches': ['tab=runs', { '.saved-menu': /^$/ }, click(/^Saved/)],
  'notify me': ['tab=alerts', { '.alerts .toolbar': /^$/ }, click('Notify me of runs')],
  alerts: ['tab=alerts', { '.alerts li': /rules/ }],
  status: [
    'tab=status',
    {
      '.health h2': /v1\/status\/all/,
      '.rejections li': /rejections/,
      '.status .chart-plot': /query_range/,
      'td:has-text("ingester")': /memberlist/,
      'text=kept for 30 days': /config/,
      'text=Stored size >> .. >> a': /cost/,
    },
  ],
}

/** Without these label names, the page asks the server for the selector of the empty search, so nothing is unknown. */
const HAS_SUBSTITUTE = /v1\/labels\?end,(start $|query,start \{service_name=""\})/

const isApi = (url) => !/^\/(ready|ui\/.+\..+)?$/.test(url.pathname)

/** Names a request in a way that does not depend on the time. */
function identify({ pathname, searchParams }) {
  const names = [...new Set(searchParams.keys())].sort()
  return `${pathname}?${names} ${(searchParams.get('query') ?? '').replace(/\[\w+\]/g, '[]')}`
}

/** Opens a page, on which the request `failing` gets an error. Returns its requests, and its text once it has loaded. */
async function visit(page, server, [search, parts, act], failing = '') {
  const requests = new Set()
  await page.goto('about:blank')
  await page.unrouteAll()
  await page.route(isApi, (route) => {
    const request = identify(new URL(route.request().url()))
    requests.add(request)
    if (request === failing) return route.fulfill({ status: 503, body: FAULT })
    // The real list has the page's own queries, or not.
    if (request.includes('active-queries')) return route.fulfill({ json: { queries: [ACTIVE_QUERY] } })
    return route.continue()
  })
  await page.goto(`${server.url}/?${search.replace('START', START)}`)

  const remaining = Object.keys(parts).filter((part) => !failing || !parts[part].test(failing))
  for (const part of remaining) await waitVisible(page.locator(part))
  if (remaining.length) await act?.(page)
  if (!failing) await page.waitForLoadState('networkidle')
  else if (!HAS_SUBSTITUTE.test(failing)) await waitVisible(page.getByText(FAULT).or(page.getByTitle(FAULT)))

  await page.waitForFunction((busy) => !new RegExp(busy, 'm').test(document.body.innerText), BUSY.source)
  return { requests, text: await page.evaluate(textWithoutAxes) }
}

/** The 0 of an axis claims nothing. Whether a chart has one depends on how its steps fall, and so on the time of day. */
function textWithoutAxes() {
  const axes = document.querySelectorAll('.y-axis, .histogram .scale')
  for (const axis of axes) axis.style.display = 'none'
  const text = document.body.innerText
  for (const axis of axes) axis.style.display = ''
  return text
}

async function checkBothWidths(page, name) {
  for (const size of [PHONE, DESKTOP]) {
    await page.setViewportSize(size)
    await checkAccessibility(page)
    await screenshot(page, `${name}-${size.width}`)
  }
}

const failEachRequest = (name, spec) => [
  `${name}: says which request failed, loads the other parts, and shows no false zero`,
  async ({ page }) => {
    const server = await startServer()
    const { requests, text } = await visit(page, server, spec)
    strictEqual(await page.locator('.failure').count(), 0, text)
    await checkBothWidths(page, `intact ${name}`)

    const truths = new Set(text.match(NONE))
    for (const failing of requests) {
      try {
        const claims = (await visit(page, server, spec, failing)).text.match(NONE) ?? []
        deepStrictEqual(
          claims.filter((claim) => !truths.has(claim)),
          [],
        )
      } catch (error) {
        throw new Error(`without ${failing}: ${error.message}`)
      }
    }
    return `${requests.size} requests`
  },
]

const finding = (fault, what, members) => ({
  fault,
  what,
  members,
  since: new Date().toISOString(),
  effect: 'Pushes fail.',
  action: 'Read `skald status`.',
})
const figure = (page, name) => page.locator('.figures > div', { hasText: name })

export default {
  ...Object.fromEntries(Object.entries(PAGES).map(([name, spec]) => failEachRequest(name, spec))),

  async 'a result that cannot be refreshed stays, is marked, and recovers'({ page }) {
    const server = await startServer()
    await page.clock.install()
    for (const [name, request, part] of [
      ['lines', /query_range/, '.histogram .bar i'],
      ['a metric query', /query_range/, '.chart-plot'],
      ['errors', /v1\/errors/, '.error-kinds li'],
      ['runs', /v1\/runs\?/, '.run-list td'],
      ['alerts', /v1\/rules/, '.alerts li'],
      ['status', /v1\/status\/all/, '.health h2'],
    ]) {
      await visit(page, server, PAGES[name])
      const stale = page.getByRole('alert').filter({ hasText: /not up to date.*made to fail/i })
      await page.route(request, (route) => route.fulfill({ status: 503, body: FAULT }))
      await page.clock.fastForward(30_000)
      await waitVisible(stale)
      await waitVisible(page.locator(part))
      await checkAccessibility(page)

      await page.unroute(request)
      await page.clock.fastForward(30_000)
      await stale.waitFor({ state: 'detached' })
    }
  },

  async 'the parts of Status that hang become unknown, and do not hold up the others'({ page }) {
    const server = await startServer()
    await page.clock.install()
    await page.route(/index\/stats|v1\/cost|v1\/rejections/, () => {})
    await page.goto(`${server.url}/?tab=status`)
    await waitVisible(page.locator('.health h2'))
    await waitVisible(page.getByText('kept for 30 days'))
    await page.clock.fastForward(10_000)
    for (const name of ['Streams', 'Stored size', 'Rejected pushes'])
      await waitVisible(figure(page, name).getByText('No answer within 10 s'))
  },

  async 'a warning of any query is shown once'({ page }) {
    const server = await startServer()
    await page.route(/v1\/(query|query_range|entries|patterns)\?/, async (route) => {
      const response = await route.fetch()
      const isInstant = route.request().url().includes('v1/query?')
      await route.fulfill({
        response,
        headers: { ...response.headers(), 'x-skald-warning': 'entries may be lost' },
        ...(isInstant && { json: { ...(await response.json()), warnings: ['an ingester is missing'] } }),
      })
    })
    for (const [search, part] of [
      ['', '.fields .value'],
      ['tab=chart', '.chart-plot'],
      ['tab=patterns', '.patterns li'],
    ]) {
      await page.goto(`${server.url}/?${search}`)
      await waitVisible(page.locator(part))
      // These fail if there are two.
      await page.getByText('Entries may be lost.').waitFor()
      await page.getByText('An ingester is missing.').waitFor()
    }
    await checkBothWidths(page, 'warnings')
    await page.unrouteAll({ behavior: 'ignoreErrors' })
  },

  async 'a failed search does not pass off the previous lines as its own'({ page, server }) {
    await page.goto(`${server.url}/?query=Declined`)
    await waitVisible(rows(page, 'Declined'))
    await page.route(/v1\/entries/, (route) => route.fulfill({ status: 503, body: FAULT }))
    await page.getByRole('button', { name: 'Clear search' }).click()
    await waitVisible(page.getByText('Lines: not up to date'))
    strictEqual(await page.getByText('Cannot reach the server').count(), 0)

    await page.unrouteAll()
    await waitVisible(rows(page, 'paid'))
  },

  async 'Status leads with the findings, and lists dead members first'({ page }) {
    const server = await startServer()
    const findings = [finding('down', 'c is down.', ['c']), finding('disk_full', 'The disk of b is full.', ['b'])]
    const member = (name) => ({
      name,
      roles: ['ingester'],
      state: 'ACTIVE',
      alive: name !== 'c',
      last_heartbeat: findings[0].since,
    })
    await page.route('**/api/v1/status/all', (route) =>
      route.fulfill({ json: { summary: 'c is down.', findings } }),
    )
    await page.route('**/memberlist', (route) => route.fulfill({ json: { members: ['a', 'b', 'c'].map(member) } }))
    await page.route('**/api/v1/rejections', async (route) =>
      route.fulfill({ json: { ...(await (await route.fetch()).json()), unknown_distributors: 1 } }),
    )
    await page.goto(`${server.url}/?tab=status`)

    await waitVisible(page.getByRole('cell', { name: 'active, disk full' }))
    deepStrictEqual(await page.locator('.health :is(h2, h3)').allInnerTexts(), [
      'c is down.',
      'The disk of b is full.',
    ])
    strictEqual(await page.locator('.health code').first().innerText(), 'skald status')
    deepStrictEqual(await page.locator('tr:has-text("ingester") td:first-child').allInnerTexts(), ['c', 'b', 'a'])
    await waitVisible(figure(page, 'Rejected pushes').getByText('at least 1'))
    await waitVisible(page.getByText(/at least 2 lines in 1 push, the last .* from 127\.0\.0\.1/))
    await waitVisible(page.locator('.rejections div > code', { hasText: 'reject_old_samples_max_age' }))
    expect(!(await page.getByText('timestamp too old').isVisible()), 'the raw error is collapsed')
    await checkBothWidths(page, 'findings')

    await page.route('**/api/v1/rejections', (route) =>
      route.fulfill({ json: { rejections: [], unknown_distributors: 2 } }),
    )
    await page.reload()
    await waitVisible(figure(page, 'Rejected pushes').getByText(/Unknown. 2 distributors did not answer/))
  },

  async 'Status lists the retention of each stream'({ page }) {
    const selector = `{container=~"nginx|envoy", note="it's \\"${'long '.repeat(40)}\\""}`
    const retention_stream = [
      { selector: '{namespace="dev"}', priority: 1, period: '36h' },
      { selector, priority: 2, period: '1w' },
    ]
    const config = {
      compactor: { retention_enabled: true },
      limits_config: { retention_stream, retention_bytes: '5GB' },
    }
    const server = await Server.start('retention', JSON.stringify(config))
    await page.goto(`${server.url}/?tab=status`)
    const section = page.locator('section', { hasText: /Logs are kept forever, apart from.*more than 5GB/ })
    await waitVisible(section)
    deepStrictEqual(await section.locator('td').allTextContents(), [
      selector,
      'for 7 days',
      '2',
      '{namespace="dev"}',
      'for 36 hours',
      '1',
    ])
  },

  async 'an empty search shows only the rejections that concern it'({ page }) {
    const server = await startServer()
    const concerned = ['backfill', 'app:backfill timeout', '{env="prod"}', '{app=~"backfill|other"}']
    const others = ['timestamp', 'absent -backfill', '{app="mail", env="prod"}', '{env="test", app!="backfill"}']
    for (const query of [...concerned, ...others]) {
      await page.goto(`${server.url}/?${new URLSearchParams({ query })}`)
      await waitVisible(page.locator('.rejected, .other-rejections'))
      strictEqual(await page.locator('.rejected').count(), Number(concerned.includes(query)), query)
    }
    await page.locator('.other-rejections').getByRole('link', { name: 'Status' }).click()
    await waitVisible(page.locator('.status .rejections li'))
  },
}
