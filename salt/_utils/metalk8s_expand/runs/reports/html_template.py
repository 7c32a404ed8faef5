"""The template of the page of a run: light and dark, phone and print."""

TEMPLATE = """\
<!doctype html>
{% macro lines(items, limit=12) %}
<ul class="plain">{% for item in items[:limit] %}<li>{{ item }}</li>{% endfor %}</ul>
{% if items | length > limit %}
<details><summary>and {{ items | length - limit }} more</summary>
<ul class="plain">{% for item in items[limit:] %}<li>{{ item }}</li>{% endfor %}</ul></details>
{% endif %}
{% endmacro %}
{% macro table(caption, heads, numbers=()) %}
<div class="scroll" tabindex="0" role="region" aria-label="{{ caption }}">
<table><caption>{{ caption }}</caption><thead><tr>
{% for head in heads %}<th scope="col"{% if loop.index0 in numbers %} class="n"{% endif %}>{{ head }}</th>{% endfor %}
</tr></thead><tbody>{{ caller() }}</tbody></table></div>
{% endmacro %}
{% macro tag(result) %}<span class="tag {{ tones.get(result, "") }}">{{ signs[result] }} {{ result }}</span>{% endmacro %}
{% macro who(all) %}{{ all[0] if all | length == 1 else all | length ~ " nodes" }}{% endmacro %}
{% macro state(node) %}{% if node %}{{ node.state }}{{ ", cordoned" if node.cordoned }}{% else %}absent{% endif %}{% endmacro %}
<html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy"
 content="default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'">
<meta name="color-scheme" content="light dark"><title>{{ title }}: {{ summary }}</title>
<style>
:root{color-scheme:light dark;--bg:#f4f6f8;--card:#fff;--ink:#1a2027;--soft:#4f5b67;--line:#d9e0e6;
--accent:#0a58a6;--good:#0f6230;--good-bg:#dcf5e4;--bad:#a30f24;--bad-bg:#fde8e8;--warn:#734700;
--warn-bg:#fdf0d2;--code:#eef1f4;--track:#eef1f4;--check:#ced6de;--blue:#bcdcfb;--amber:#fbdca3;
--violet:#cfc3f7;--green:#b3e3c3;--pink:#f5cfe0;--teal:#b3e3e3;--bar-ink:#1a2027;--node:#8896a5}
@media screen and (prefers-color-scheme:dark){:root{--bg:#0e1217;--card:#171c23;--ink:#e7ecf1;--soft:#a3afbb;
--line:#2c343d;--accent:#7ab8ff;--good:#6fd694;--good-bg:#12301f;--bad:#ff9a93;--bad-bg:#3a1518;
--warn:#f0c05f;--warn-bg:#322508;--code:#232a32;--track:#222930;--check:#46525f;--blue:#1d4a78;
--amber:#6d4a0c;--violet:#4c3c94;--green:#1b5735;--pink:#6b2f4c;--teal:#175459;--bar-ink:#f2f5f8;
--node:#75828f}}
*{box-sizing:border-box}
html{-webkit-text-size-adjust:100%;text-size-adjust:100%}
body{margin:0;background:var(--bg);color:var(--ink);font:15px/1.55 system-ui,-apple-system,
"Segoe UI",Roboto,"Liberation Sans",Arial,sans-serif;overflow-wrap:anywhere}
.page{max-width:1120px;margin:0 auto;padding:0 20px 56px}
.skip{position:absolute;left:-999px}.skip:focus{left:12px;top:12px;background:var(--card);
padding:8px 12px;z-index:9}
a{color:var(--accent)}
:focus-visible{outline:2px solid var(--accent);outline-offset:2px;border-radius:4px}
h1,h2,h3{line-height:1.25;margin:0;text-wrap:balance}
h1{font-size:30px;letter-spacing:-.02em}h2{font-size:19px;letter-spacing:-.01em}h3{font-size:15px}
p{margin:6px 0}
code{font:13px/1.5 ui-monospace,SFMono-Regular,Menlo,Consolas,"DejaVu Sans Mono",monospace}
p code,td code,dd code,li code{background:var(--code);padding:1px 5px;border-radius:4px}
pre{margin:8px 0;padding:10px 14px;background:var(--code);border-radius:8px;white-space:pre-wrap;
border-left:3px solid var(--accent)}
.soft,caption,dt{color:var(--soft)}.small{font-size:13px}
header{padding:36px 0 20px}
.brand{display:flex;gap:8px;align-items:center;color:var(--soft);font-size:13px;margin-bottom:14px}
.brand svg{width:18px;height:18px}
.title{display:flex;flex-wrap:wrap;gap:6px 14px;align-items:center}
.lead{font-size:17px;margin:8px 0 10px;color:var(--ink)}
.facts{display:flex;flex-wrap:wrap;gap:2px 20px;font-size:13px;color:var(--soft);margin:0;padding:0;
list-style:none}
.badge{display:inline-flex;gap:6px;align-items:center;border-radius:99px;padding:2px 11px 2px 9px;
font-size:13px;font-weight:600;white-space:nowrap}
.badge.good,.tag.good{background:var(--good-bg);color:var(--good)}
.badge.bad,.tag.bad{background:var(--bad-bg);color:var(--bad)}
.badge.warn,.tag.warn{background:var(--warn-bg);color:var(--warn)}
.tag{display:inline-block;border-radius:5px;padding:0 7px;font-size:12px;font-weight:600;
background:var(--code);color:var(--ink);white-space:nowrap}
nav ul{display:flex;flex-wrap:wrap;gap:4px 18px;margin:0 0 18px;padding:0;list-style:none;
font-size:14px}
section{background:var(--card);border:1px solid var(--line);border-radius:14px;padding:22px 24px;
margin:0 0 18px}
section>h2{margin-bottom:10px}section h3{margin:20px 0 6px}
section.failed{border-color:var(--bad);border-left-width:5px}
.tiles{display:grid;grid-template-columns:repeat(auto-fit,minmax(150px,1fr));gap:1px;margin:0;
background:var(--line);border:1px solid var(--line);border-radius:14px;overflow:hidden}
.tile{background:var(--card);padding:14px 18px;display:flex;flex-direction:column}
.tile dt{font-size:13px;order:0}.tile dd{margin:0}
.tile .v{font-size:25px;font-weight:650;letter-spacing:-.02em;font-variant-numeric:tabular-nums;
line-height:1.3}
.tile .h{font-size:13px;color:var(--soft)}
.numbers{padding:0;border:0;background:none}
.failure{border-top:1px solid var(--line);padding:14px 0 6px}.failure:first-of-type{border:0;
padding-top:6px}.failure h3{margin:0 0 4px}
.failure dl{display:grid;grid-template-columns:104px minmax(0,1fr);gap:4px 12px;margin:8px 0 0}
.failure dd{margin:0}.failure ul,.plain{margin:4px 0;padding-left:20px}
.panels{display:grid;grid-template-columns:minmax(0,1fr) minmax(0,1fr);gap:18px}
.panel{border:1px solid var(--line);border-radius:12px;padding:16px;background:var(--bg)}
.panel.one{grid-column:1/-1}.panels{align-items:start}
.panels.stacked{grid-template-columns:minmax(0,1fr)}
.panel>h3{margin:0 0 2px;display:flex;justify-content:space-between;gap:8px}
.etcd{display:flex;gap:12px;align-items:center;margin:8px 0 14px;padding:8px 12px;
background:var(--card);border:1px solid var(--line);border-radius:10px}
.members{display:flex;flex-wrap:wrap;gap:6px;flex:none;max-width:45%}
.members i{width:26px;height:26px;border-radius:50%;border:2px solid var(--accent);font:14px/22px
sans-serif;text-align:center;background:var(--accent);color:var(--card)}
.members .learner{border-style:dashed;background:none}
.members .ill{border-color:var(--bad);background:none;color:var(--bad)}
.etcd p{margin:0;line-height:1.35}
.group{margin:12px 0 0}.group h4{margin:0 0 6px;font-size:13px;font-weight:600;color:var(--soft);
display:flex;justify-content:space-between;gap:8px}
.nodes{display:grid;grid-template-columns:repeat(auto-fill,minmax(148px,1fr));gap:8px;margin:0;
padding:0;list-style:none}
.node{background:var(--card);border:1px solid var(--line);border-left:4px solid var(--node);
border-radius:8px;padding:7px 10px;font-size:13px;line-height:1.4}
.node b{display:block;font-size:14px}.node .tag{white-space:normal}
.node .m{color:var(--soft);display:block}
.node.added{border-left-color:var(--good)}.node.failed{border-color:var(--bad)}
.node.removed{border-left-style:dashed;border-left-color:var(--warn)}
.node.removed b{text-decoration:line-through}
.node.changed{border-left-color:var(--accent)}
.dots{display:flex;flex-wrap:wrap;gap:3px;line-height:0}
.dots i{width:11px;height:11px;border-radius:3px;background:var(--node)}
.dots .added{background:var(--good);border-radius:50%}
.dots .changed{background:var(--accent)}
.dots .failed{background:var(--bad);transform:rotate(45deg) scale(.85);border-radius:0}
.dots .removed{background:none;border:2px dashed var(--warn)}
.dots .hollow{background:none;border:2px solid var(--node)}
.dots .added.hollow{border-color:var(--good)}.dots .changed.hollow{border-color:var(--accent)}
.dots .failed.hollow{background:var(--bad);border:0}
.key{display:flex;flex-wrap:wrap;gap:4px 16px;margin:10px 0 0;padding:0;list-style:none;
font-size:13px;color:var(--soft)}
.key li{display:flex;gap:6px;align-items:center}
.key .s{width:14px;height:11px;border-radius:3px}
.lanes{margin:12px 0 0;padding:0;list-style:none;position:relative}
.lane{display:grid;grid-template-columns:150px minmax(0,1fr) 88px;gap:12px;align-items:center;
padding:3px 0;font-size:13px}
.lane .who{font-weight:600;line-height:1.25}.lane .who .soft{font-weight:400}
.lane .took{text-align:right;font-variant-numeric:tabular-nums;color:var(--soft)}
.track{position:relative;height:24px;background:var(--track);border-radius:5px;overflow:hidden}
.track.states{height:32px}
.bar{position:absolute;top:0;height:24px;min-width:2px;background:var(--check);color:var(--bar-ink);
border-right:1px solid var(--card);font-size:12px;line-height:22px;container-type:inline-size;
overflow:hidden;white-space:nowrap}
.bar span{display:block;padding-left:5px;overflow:hidden;text-overflow:ellipsis}
@container (max-width:38px){.bar span{visibility:hidden}}
.bar.critical{box-shadow:inset 0 -3px 0 var(--ink)}
.bar.failed,.s.failed{background:repeating-linear-gradient(135deg,var(--bad-bg) 0 6px,
var(--card) 6px 10px);color:var(--bad);box-shadow:inset 0 0 0 2px var(--bad);font-weight:700}
.sub{position:absolute;top:25px;height:6px;min-width:1px;background:var(--violet);
border-right:1px solid var(--card)}
.sub:nth-of-type(even){opacity:.65}.sub.failed{background:var(--bad)}
.c-blue{background:var(--blue)}.c-amber{background:var(--amber)}.c-violet{background:var(--violet)}
.c-green{background:var(--green)}.c-pink{background:var(--pink)}.c-teal{background:var(--teal)}
.c-check{background:var(--check)}
.s.critical{background:none;border-bottom:3px solid var(--ink);border-radius:0}
.axis{display:grid;grid-template-columns:150px minmax(0,1fr) 88px;gap:12px;font-size:12px;
color:var(--soft)}
.axis div{position:relative;height:18px}.axis span{position:absolute;white-space:nowrap;
border-left:1px solid var(--soft);padding-left:4px;line-height:14px}
.chart{display:flex;height:130px;background:var(--track);border-radius:8px;overflow:hidden}
.chart i{flex:1}
.scroll{overflow-x:auto;margin:8px 0 0}th code,td code{overflow-wrap:anywhere}
table{border-collapse:collapse;width:100%;font-size:13.5px;overflow-wrap:break-word}
caption{text-align:left;font-size:13px;padding:0 0 6px}
th,td{text-align:left;vertical-align:top;padding:6px 12px 6px 0;border-top:1px solid var(--line)}
thead th{border-top:0;color:var(--soft);font-weight:600;font-size:13px}
tbody th{font-weight:600}.d{white-space:nowrap}
.n{text-align:right;font-variant-numeric:tabular-nums;white-space:nowrap}
.meter{display:inline-block;height:9px;border-radius:3px;background:var(--accent);min-width:2px;
vertical-align:middle}
.meter.failed{background:repeating-linear-gradient(135deg,var(--bad) 0 4px,var(--bad-bg) 4px 7px)}
details{margin:8px 0 0}details p{margin:6px 0}
summary{cursor:pointer;color:var(--accent);font-size:14px}
details details{display:inline}p details,dd details,td details,li details{display:inline-block;
margin:0}
footer{color:var(--soft);font-size:13px}
.plus{color:var(--good)}.minus{color:var(--bad)}.plus,.minus,.tilde{font-weight:700}
@media screen and (max-width:720px){table{min-width:600px}
.scroll{background:linear-gradient(90deg,var(--card) 30%,transparent),
linear-gradient(270deg,var(--card) 30%,transparent) 100% 0,
linear-gradient(90deg,var(--line),transparent),
linear-gradient(270deg,var(--line),transparent) 100% 0;background-repeat:no-repeat;
background-size:40px 100%,40px 100%,14px 100%,14px 100%;
background-attachment:local,local,scroll,scroll}
.page{padding:0 14px 40px}header{padding-top:24px}
h1{font-size:25px}
section{padding:16px;border-radius:12px}.panels{grid-template-columns:minmax(0,1fr)}
.tiles{grid-template-columns:1fr 1fr}.tile{padding:11px 14px}.tile .v{font-size:21px}
.lane{grid-template-columns:minmax(0,1fr) auto;gap:1px 8px;padding:6px 0}
.lane .track{grid-column:1/-1;grid-row:2}.axis{grid-template-columns:minmax(0,1fr)}
.axis>:first-child,.axis>:last-child{display:none}
.failure dl{grid-template-columns:minmax(0,1fr);gap:0}.failure dd{margin-bottom:6px}}
@page{size:A4;margin:14mm 13mm}
@media print{:root{color-scheme:light;--bg:#fff;--ink:#111;--soft:#444;--line:#c8ced4;
--code:#f1f3f5;--bar-ink:#111}
body{font-size:10.5pt}*{print-color-adjust:exact;-webkit-print-color-adjust:exact}
.page{max-width:none;padding:0}nav,.skip{display:none}header{padding:0 0 10px}
section{border-radius:8px;padding:12px 14px;margin-bottom:10px}
h2,h3,h4,thead,caption{break-after:avoid}tr,.node,.lane,.failure,.tile,.panel{break-inside:avoid}
.panels{grid-template-columns:1fr 1fr}.panels.stacked{grid-template-columns:1fr}
.lane,.axis{grid-template-columns:110px minmax(0,1fr) 84px}
.scroll{overflow:visible;background:none}.long{display:none}
.tiles{grid-template-columns:repeat(4,1fr)}.tile{padding:8px 12px}.tile .v{font-size:19px}
h1{font-size:24px}.nodes{grid-template-columns:repeat(auto-fill,minmax(128px,1fr))}
table{font-size:8pt}th,td,thead th{padding:3px 8px 3px 0;font-size:8pt}
details::details-content{content-visibility:visible;block-size:auto;height:auto;opacity:1}
summary{list-style:none;color:var(--soft)}summary::-webkit-details-marker{display:none}}
</style></head>
<body><a href="#main" class="skip">Skip to the result</a><div class="page">
<header><div class="brand"><span aria-hidden="true">▚</span>metalk8s-expand · report of a run</div>
<div class="title"><h1>{{ title }}</h1>
{% set badges = {"succeeded": ("good", "✓"), "failed": ("bad", "✕"), "stopped": ("warn", "■")} %}
<span class="badge {{ badges[verdict][0] }}"><span aria-hidden="true">{{ badges[verdict][1] }}</span>
{{- verdict | capitalize }}</span></div>
<p class="lead">{{ summary }}</p>
<ul class="facts">{% if report.command %}<li><code>{{ report.command }}</code></li>{% endif %}
<li>Run <code>{{ report.id }}</code></li><li>Started {{ started }}</li>
<li>Exit code <b>{{ report.retcode }}</b></li></ul></header>
{% set has_failures = failures or skipped or problems %}
{% set failures_title = "Failures" if verdict == "failed" else "Not done" %}
{% set has_notes = notes and not (problems and not failures and not skipped) or report.snapshot or report.unchanged_nodes %}
{% set parts = [("failures", failures_title, has_failures), ("notes", "Notes", has_notes),
 ("cluster", "Cluster", cluster), ("timeline", "Timeline", timeline),
 ("differences", "Differences", differences or plan)] %}
{% if parts | selectattr(2) | list | length > 1 %}
<nav aria-label="Parts of the report"><ul>
{% for id, name, there in parts if there %}<li><a href="#{{ id }}">{{ name }}</a></li>{% endfor %}
</ul></nav>
{% endif %}
<main id="main"><section class="numbers" aria-label="Numbers of the run"><dl class="tiles">
{% for name, value, note in tiles %}
<div class="tile"><dt>{{ name }}</dt><dd class="v">{{ value }}</dd>
{%- if note %}<dd class="h">{{ note }}</dd>{% endif %}</div>
{% endfor %}
</dl></section>

{% if has_failures %}
<section id="failures"{% if verdict == "failed" %} class="failed"{% endif %}>
<h2>{{ "Failures and next command" if verdict == "failed" else "Not done" }}</h2>
{% if report.command %}
<p>{{ "Continue" if verdict == "stopped" else "Fix the causes below, then continue" }} with the same command:</p>
<pre><code>{{ report.command }}</code></pre>
{% endif %}
{% for nodes, step, problems in failures %}
{% set all, node, error = nodes | map(attribute="name") | list, nodes[0], nodes[0].error %}
<article class="failure"><h3>
{{- who(all) }}
{{ tag(results[all[0]]) }}
<span class="soft small">{{ error.type }}</span></h3><dl>
{% if all | length > 1 %}<dt>Nodes</dt><dd>{{ names(all) }}, such as {{ all[0] }}:</dd>{% endif %}
{% if step %}<dt>Step</dt><dd>{{ step }}</dd>{% endif %}
<dt>Found</dt><dd>{{ message_of(error) }}</dd>
{% if problems %}<dt>Cause</dt><dd>{{ lines(problems) }}</dd>{% endif %}
{% if error.hint %}<dt>Do next</dt><dd>{{ error.hint }}</dd>{% endif %}
{% if node.undone %}<dt>Rolled back</dt><dd>{{ lines(node.undone) }}</dd>{% endif %}
{% if node.state %}<dt>State now</dt><dd>{{ node.state }}</dd>{% endif %}
{% if error.job %}<dt>Salt job</dt><dd><code>salt-run jobs.lookup_jid {{ error.job }}</code></dd>{% endif %}
{% if error.log %}<dt>Log</dt><dd>{{ error.log }}</dd>{% endif %}
</dl></article>
{% endfor %}
{% for nodes in skipped %}
{% set all = nodes | map(attribute="name") | list %}
<article class="failure"><h3>
{{- who(all) }}
{{ tag("skipped") }}</h3><dl>
{% if all | length > 1 %}<dt>Nodes</dt><dd>{{ names(all) }}</dd>{% endif %}
<dt>Reason</dt><dd>{{ nodes[0].skipped }}</dd></dl></article>
{% endfor %}
{% if problems and not failures and not skipped %}{{ lines(problems) }}{% endif %}
</section>
{% endif %}

{% if has_notes %}
<section id="notes"><h2>Notes</h2>
{% if notes %}{{ lines(notes, 8) }}{% endif %}
{% if report.unchanged_nodes %}<p>Unchanged: {{ names(report.unchanged_nodes) }}</p>{% endif %}
{% if report.snapshot %}
<p>Snapshot of etcd from before the change of members: <code>{{ report.snapshot.path }}</code>
({{ size(report.snapshot.bytes) }}{{ ", of " ~ report.snapshot.member if report.snapshot.member }})
{%- if report.snapshot.copied_to %}, copied to <code>{{ report.snapshot.copied_to }}</code>{% endif %}</p>
{% if report.snapshot.warning %}<p><span class="tag warn">⚠ Warning</span> {{ report.snapshot.warning }}</p>{% endif %}
{% endif %}
</section>
{% endif %}

{% if cluster %}
<section id="cluster"><h2>The cluster before and after</h2>
{% if not cluster.known %}<p class="soft">The state after the run could not be read.</p>
{% elif cluster.same %}<p class="soft">The run changed no role, taint or member.</p>{% endif %}
<div class="panels{{ " stacked" if cluster.panels | selectattr("large") | list }}">
{% for panel in cluster.panels %}
<div class="panel{{ " one" if cluster.same }}"><h3>{{ panel.title }}<span class="soft">{{ counted(panel.count, "node") }}</span></h3>
<div class="etcd">
{%- if panel.members %}<div class="members" role="img"
 aria-label="Members of etcd: {% for member, words in panel.members %}{{ member.name }}: {{ words }}{{ "; " if not loop.last }}{% endfor %}">
{%- for member, words in panel.members %}
<i class="{{ "ill " if member.healthy is not true }}{{ "learner" if member.learner }}" title="{{ member.name }}: {{ words }}">
{{- "✕" if member.healthy is not true else "★" if member.leads }}</i>
{%- endfor %}</div>{% endif %}<p>{{ panel.etcd }}</p></div>
{% for group in panel.groups %}
<div class="group"><h4>{{ group.title }}<span>{{ counted(group.count, "node") }}</span></h4>
{% if group.marks %}
<div class="dots" role="img" aria-label="{{ group.title }}: {{ group.words }}">
{%- for node in group.marks %}<i class="{{ node.result }}{{ " hollow" if node.state != "ready" }}" title="{{ node.name }}"></i>{% endfor %}</div>
<p class="small soft">{{ group.words }}</p>
{% endif %}
{% if group.cards %}
<ul class="nodes">
{% for node in group.cards %}
<li class="node {{ node.result }}"><b>{{ node.name }}</b>
{%- if node.result != "unchanged" %}{{ tag(node.result) }}{% endif %}
<span class="m">{{ node.roles | join(", ") or "no role" }}</span>
{%- if node.taints %}<span class="m">taints: {{ node.taints | join(", ") }}</span>{% endif %}
{%- if node.member %}<span class="m">etcd: {{ node.member }}</span>{% endif %}
{%- if node.unusual %}<span class="tag warn">⚠ {{ node.unusual | join(", ") }}</span>{% endif %}</li>
{% endfor %}
</ul>
{% endif %}
</div>
{% endfor %}
</div>
{% endfor %}
</div>
<ul class="key">
{% for result in cluster.results %}<li><span class="dots" aria-hidden="true"><i class="{{ result }}"></i></span>{{ signs[result] }} {{ result }}</li>{% endfor %}
<li>★ leader of etcd</li><li>● voter</li><li>◌ learner</li></ul>
<div{% if cluster.rows | length > 60 %} class="long"{% endif %}><details><summary>The same facts as a table</summary>
{% call table("Nodes, roles, taints and members of etcd", ("Node", "Result", "Roles", "Taints", "etcd", "Before", "After")) %}
{% for name, result, member, old, new in cluster.rows %}
{% set node = new or old %}
<tr><th scope="row">{{ name }}</th><td>{{ signs[result] }} {{ result }}</td><td>{{ node.roles | join(", ") or "none" }}</td><td>{{ node.taints | join(", ") or "none" }}</td><td>{{ member or "no member" }}</td><td>{{ state(old) }}</td><td>{% if cluster.known %}{{ state(new) }}{% else %}unknown{% endif %}</td></tr>
{% endfor %}
{% endcall %}
</details></div></section>
{% endif %}

{% if timeline %}
{% set percent = timeline.percent %}
{% macro axis() %}
<div class="axis" aria-hidden="true"><div></div><div>
{%- for at in timeline.ticks %}<span style="left:{{ percent(at) }}%">{{ tick(at) }}</span>{% endfor %}</div><div></div></div>
{% endmacro %}
<section id="timeline"><h2>Timeline</h2>
<ul class="key">
{% for step, color in timeline.colors.items() %}<li><span class="s c-{{ color }}" aria-hidden="true"></span>{{ step }}</li>{% endfor %}
{% if timeline.failed %}<li><span class="s failed" aria-hidden="true"></span>✕ failed</li>{% endif %}
<li><span class="s critical" aria-hidden="true"></span>critical path</li></ul>
{% if timeline.chart %}
<div class="lane"><div class="who">nodes at work<div class="soft">at most {{ timeline.chart.top }}</div></div>
<div class="chart" role="img" aria-label="Nodes at work over time, by step: at most {{ timeline.chart.top }} at the same time">
{%- for column in timeline.chart.columns %}<i style="background:linear-gradient(0deg,{{ column }})"></i>{% endfor %}</div><div></div></div>
{{ axis() }}
<p class="soft small">{{ timeline.lanes | length }} of {{ timeline.nodes }} nodes have a lane below: those that
failed, that the end of the run waited for, or that took longest.</p>
{% endif %}
<ul class="lanes">
{% for name, result, spans, seconds in timeline.lanes %}
<li class="lane"><div class="who">{{ name }}{% if result %} {{ tag(result) }}{% endif %}</div>
<div class="track{{ " states" if spans | selectattr("step") | list }}" role="img"
 aria-label="{{ name }}: {% for span in spans if not span.step %}{{ span.name }} {{ duration(span.elapsed) }}{{ "" if span.ok else " failed" }}{{ ", " if not loop.last }}{% endfor %}">
{%- for span in spans %}
{%- set place = "left:" ~ percent(span.start) ~ "%;width:" ~ percent(span.elapsed) ~ "%" %}
{%- if span.step %}
<i class="sub{{ "" if span.ok else " failed" }}" style="{{ place }}" title="{{ span.name }}: {{ duration(span.elapsed) }}"></i>
{%- else %}
<div class="bar {{ "c-" ~ timeline.colors[span.name] if span.ok else "failed" }}{{ " critical" if span in timeline.marked }}" style="{{ place }}" title="{{ span.name }}: {{ duration(span.elapsed) }}"><span>{{ "" if span.ok else "✕ " }}{{ span.name }}</span></div>
{%- endif %}
{%- endfor %}</div><div class="took">{{ duration(seconds) }}</div></li>
{% endfor %}
</ul>
{{ axis() }}
<h3>Critical path</h3>
<p class="soft">The end of the run waited for {{ counted(timeline.critical | length, "step") }} in this order:
{{ duration(timeline.on_path) }} of {{ duration(timeline.end) }}.
{% if timeline.after >= 0.1 %}The checks at the end took {{ duration(timeline.after) }}.{% endif %}</p>
{% call table("Steps in the order in which they ran", ("Node", "Step", "Starts at", "Takes", "Share of the run"), (2, 3)) %}
{% for span in timeline.critical[-20:] %}
<tr><th scope="row">{{ span.node }}</th><td>{{ "" if span.ok else "✕ " }}{{ span.name }}</td><td class="n">{{ tick(span.start) }}</td><td class="n">{{ duration(span.elapsed) }}</td><td>{{ (100 * span.elapsed / timeline.end) | round | int }} %
<span class="meter{{ "" if span.ok else " failed" }}" style="width:{{ (1 + 120 * span.elapsed / timeline.end) | int }}px" aria-hidden="true"></span></td></tr>
{% endfor %}
{% endcall %}
</section>
{% endif %}

{% if plan %}
<section id="differences"><h2>Plan of the removal</h2>
{% if plan.given_up %}<p>The host is permanently off: the run did not contact it.</p>{% endif %}
{% if plan.guard and plan.guard.etcd %}
{% set before, after = plan.guard.etcd.before, plan.guard.etcd.after %}
<p>Quorum guard: etcd had {{ counted(before.voters, "voter") }} and {{ survival(before.failures) }}; without this
member it has {{ counted(after.voters, "voter") }} and {{ survival(after.failures) }}.</p>
{% endif %}
{% if plan.steps %}
{% call table("Planned steps and their reasons", ("Step", "Reason")) %}
{% for step in plan.steps %}<tr><th scope="row">{{ step.name }}</th><td>{{ step.reason }}</td></tr>{% endfor %}
{% endcall %}
{% else %}<p>The plan has no steps: the node does not exist.</p>{% endif %}
</section>
{% elif differences %}
<section id="differences"><h2>Differences</h2>
<p class="soft">The Node objects differed from the declaration in these places. The step register makes them equal.</p>
{% macro value(change) %}
{% if change.found is not none %}<del>{{ change.found or "(empty)" }}</del>{% endif %}
{% if change.found is not none and change.wanted is not none %} → {% endif %}
{% if change.wanted %}<code>{{ change.wanted }}</code>{% elif change.wanted is not none %}(empty){% endif %}
{% endmacro %}
{% call table("Differences by place", ("Place in the Node", "Value", "Made on", "On failed or skipped nodes")) %}
{% for place in differences %}
<tr><th scope="row"><span class="{{ {"+": "plus", "−": "minus", "~": "tilde"}[place.sign] }}">{{ place.sign }} {{ {"+": "set", "−": "removed", "~": "changed"}[place.sign] }}</span> <code>{{ place.path }}</code></th>
<td>{% if place.changes | length <= 3 %}{% for change in place.changes %}<div>{{ value(change) }}</div>{% endfor %}
{% else %}<details><summary>{{ place.changes | length }} values</summary><ul class="plain">
{%- for change in place.changes %}<li>{{ listed(change.nodes) }}: {{ value(change) }}</li>{% endfor %}</ul></details>{% endif %}</td>
<td>{{ listed(place.made, 60) or "none" }}</td><td>{{ listed(place.undone, 60) or "none" }}</td></tr>
{% endfor %}
{% endcall %}
</section>
{% endif %}
</main>
<footer><p>The data of this page:
<code>salt-run metalk8s_expand.report {{ report.id }} --out=json</code>.</p></footer>
</div></body></html>
"""
