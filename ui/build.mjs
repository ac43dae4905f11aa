// Builds the files that Skald embeds: `node build.mjs`. With `--check` it compares them with those in dist/ instead.
import { build } from 'esbuild'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { gunzipSync, gzipSync } from 'node:zlib'

/** Returns the content of each file that the page consists of. */
export async function files() {
  const bundle = await build({
    entryPoints: ['src/app.tsx', 'src/editor.ts', 'src/app.css'],
    bundle: true,
    // The editor comes after the first lines. What it has in common with the page is one more file.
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
  const built = bundle.outputFiles.map((file) => [file.path.split('/').at(-1), Buffer.from(file.contents)])
  return [['index.html', readFileSync('src/index.html')], ['icon.svg', readFileSync('src/icon.svg')], ...built]
}

if (process.argv[1].endsWith('build.mjs')) {
  const check = process.argv.includes('--check')
  mkdirSync('dist', { recursive: true })
  let total = 0
  for (const [name, content] of await files()) {
    const path = `dist/${name}.gz`
    if (!check) writeFileSync(path, gzipSync(content, { level: 9 }))
    else if (!gunzipSync(readFileSync(path)).equals(content)) {
      console.error(`${path} is not what the sources give; run "npm run build" in ui/`)
      process.exitCode = 1
    }
    const size = readFileSync(path).length
    total += size
    console.log(`${path} ${size}`)
  }
  console.log(`${total} bytes together`)
}
