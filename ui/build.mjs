// Builds the assets that Skald embeds: `node build.mjs`. With `--check`, verifies that dist/ is up to date instead.
import { build } from 'esbuild'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { gunzipSync, gzipSync } from 'node:zlib'

/** Bundles the UI in memory and returns `[file name, content]` for each asset. */
export async function buildAssets() {
  const bundle = await build({
    entryPoints: ['src/app.tsx', 'src/editor.ts', 'src/app.css'],
    bundle: true,
    // The editor is loaded lazily. Code that it shares with the app goes into common.js.
    splitting: true,
    chunkNames: 'common',
    minify: true,
    format: 'esm',
    target: ['chrome123', 'firefox120', 'safari17.5'],
    jsx: 'automatic',
    jsxImportSource: 'preact',
    legalComments: 'none',
    outdir: 'dist',
    write: false,
  })
  const outputs = bundle.outputFiles.map((file) => [file.path.split('/').at(-1), Buffer.from(file.contents)])
  return [['index.html', readFileSync('src/index.html')], ['icon.svg', readFileSync('src/icon.svg')], ...outputs]
}

if (process.argv[1].endsWith('build.mjs')) {
  const check = process.argv.includes('--check')
  mkdirSync('dist', { recursive: true })
  let total = 0
  for (const [name, content] of await buildAssets()) {
    const path = `dist/${name}.gz`
    if (!check) writeFileSync(path, gzipSync(content, { level: 9 }))
    else if (!gunzipSync(readFileSync(path)).equals(content)) {
      console.error(`${path} is out of date; run "npm run build" in ui/`)
      process.exitCode = 1
    }
    const size = readFileSync(path).length
    total += size
    console.log(`${path} ${size}`)
  }
  console.log(`${total} bytes total`)
}
