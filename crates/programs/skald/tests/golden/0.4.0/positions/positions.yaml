positions:
  /tmp/.tmpHtS6Wm/app.txt: "16"
