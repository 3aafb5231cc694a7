<pages>
  <page id="1"><title>Fig</title><text>A fig is the fruit of a small tree.</text></page>
  <page id="2"><title>Pear</title><text>Pears ripen after they are picked.</text></page>
  <page id="3"><title>Plum</title><text>A dried plum is a prune.</text></page>
</pages>
